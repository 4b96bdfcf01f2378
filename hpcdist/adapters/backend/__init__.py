"""The `torch.distributed` backend "hpcdist". See docs/existing-programs.md.

Differences from Gloo: with more than 2 ranks, sums can differ by rounding. `all_gather` and `reduce_scatter` accept
lists of unequal sizes, and `all_to_all` works on lists. If a future's callback starts a collective, attach it before
you start the next collective. Contiguous tensors are used in place; other tensors, and lists of tensors, go through a
copy.

Limits: only `all_reduce` and `reduce_scatter_single` have `PREMUL_SUM`. There is no `split_group`, and no reduction of
8-bit floats. Combined backends such as "cpu:hpcdist,cuda:nccl", and `all_gather_into_tensor_out`, need PyTorch 2.14.
PyTorch allows `dist.monitored_barrier` only for Gloo; use the drop-in, or `group.monitored_barrier(timeout)`. Without
an MPI launcher, the only algorithms are "auto" and "reproducible", there is no selection table, and Gloo's limits
apply; see `gloo_link`. PyTorch 2.9 and 2.16 are tested.

Timeouts: after 60 s without progress, the watchdog names the rank that the others wait for. After the group's
`timeout=`, the call raises `DistBackendError`, and the group is unusable. Under MPI, then leave with `sys.exit(1)`,
which aborts the job; `raise SystemExit` would wait in `MPI_Finalize`.

Errors: if ranks pass different sizes or make different calls, all get the same error, and the group stays usable. But
calls are matched by their order, so a rank that skips one of two identical calls causes wrong sums, as with any
backend. An uncaught exception ends the job, and a rank that waits for one that has exited gets an error.
`group.abort()` from another thread ends a waiting call, and `group.set_timeout()` applies to later calls.

Launching: with `mpi://`, rank 0 serves a store that only the job can use. The drop-in reaches child processes by
setting HPCDIST_DROPIN=torch, and under an MPI launcher it overrides the script's `init_method`. Under torchrun, each
collective across nodes starts with a small all-reduce that checks that all ranks make the same call. Without the C
extension or shared memory, Gloo then carries everything. torchrun's `--max-restarts` works, and so does
`srun torchrun`. On a machine without an accelerator, the drop-in also replaces the default backend.

Options: in `pg_options`, the "algorithm" "reproducible" covers all dense reductions. "selection" names a selection
table, by default that of HPCDIST_SELECTION. With "cpu:hpcdist,cuda:nccl", `pg_options` go to NCCL, and hpcdist's calls
report neither `is_completed()` nor the source of a `recv`.

CUDA tensors: all ranks must pass them in a call, or none. `pg_options={"through_host": True}` lifts that rule by
copying them through host memory. `send`, `recv` and sparse tensors are always copied in that way. So is everything
without CuPy, under torchrun, or where the drop-in replaces "gloo".

Every `import torch` imports this package through `entry`, so this file must import nothing.

Modules, from PyTorch downwards; only `rendezvous`, `mpi_link` and `messages` need MPI:
    entry: Registers the backend and `mpi://` with PyTorch.
    group: The methods that PyTorch calls.
    engine: Runs a group's collectives in order, in the background if they are asynchronous.
    collectives: Collectives on tensors.
    link: What an engine needs of the connection between the ranks.
    meeting: The members of a new group find each other through PyTorch's store.
    rendezvous, mpi_link, messages: The link of MPI ranks.
    gloo_link, gloo_calls, gloo, lifeline: The link of other processes: shared memory in a node, and otherwise Gloo.
    waiting: Timeouts and backoff.
    streams: Orders collectives on CUDA tensors with the caller's stream.
    tensors: NumPy and CuPy views of tensors.
"""

NAME = "hpcdist"
