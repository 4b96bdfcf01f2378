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

Point-to-point calls, collectives, operators, derived datatypes, topologies, groups and attributes are simulated. CUDA
kernels, MPI calls in a thread and hpcdist's own collectives get no verdict; the report names the call and its line.

Verification has these further limits:

- It tries only finite values, and no limit that the code does not name, such as 2^24 elements for a bound in float32.
  The costly cases run only on the smallest few rank counts.
- It may not notice an unreached choice within one line, such as `a if test else b`.
- NumPy stands in for CuPy, and the function is never called from two threads of a rank at once.
- It takes at most 1,024 ranks, and about a million messages for one call on all rank counts, which is a ring of 700.
- It gives up after 10 s of computing without a message, or about 40 s in one call.
"""
