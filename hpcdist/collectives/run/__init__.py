"""Executors, which carry out one rank's part of a collective.

| Folder | Runs |
|---|---|
| `host` | Schedules on NumPy arrays, in the engine |
| `gpu` | Schedules on CuPy arrays, as graphs of messages, copies and kernels |
| `library` | The MPI library's own collectives, and NCCL's |
| `explicit` | A function that calls mpi4py itself, or the schedule that was compiled from it |

The files beside them are shared: the life cycle of a run, the progress thread, averages, and the simple executor of
codecs and graphs, which `python` has for the host and `stream_order` for a GPU.
"""
