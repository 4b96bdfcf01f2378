"""Run a user's all-reduce function on simulated ranks, for `hpcdist verify`, `show` and `predict`.

The ranks are threads of one child process, in which `mpi4py.MPI` is an imitation that needs no MPI library. It takes
each liberty that the MPI standard allows: it buffers no standard send, and delivers data only when a receive is
completed.
"""
