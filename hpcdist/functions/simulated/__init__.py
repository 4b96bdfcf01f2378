"""Run a user's all-reduce function on simulated ranks, for `hpcdist verify`, `show` and `predict`.

The ranks are threads of one child process, in which `mpi4py.MPI` is an imitation that needs no MPI library. It takes
each liberty that the MPI standard allows: it buffers no standard send, and delivers data only when a receive is
completed.

A collective waits for all ranks, a request's first `Test` fails, `np.empty` returns NaNs, `Reduce` starts at its root,
and only `ANY_SOURCE` and `PROC_NULL` are special ranks. Code with wildcards or polls also runs with random choices: the
order of ranks and messages, buffering, early and late completion, cancellation, early exits from collectives, and
reordered topologies. Each rank has its own copy of the user's modules, its own random seeds and its own `hash` of a
string.

The imitation reports MPI 4.1, and refuses what mpi4py refuses. It gives no verdict on windows, files,
intercommunicators, partitioned calls, `Alltoallw`, `Pack`, addresses, `pkl5` and reductions of derived datatypes.
"""
