"""The `torch.distributed` backend "hpcdist". See docs/existing-programs.md.

Differences from Gloo: with more than 2 ranks, sums can differ by rounding. `all_gather` and `reduce_scatter` accept
lists of unequal sizes, and `all_to_all` works on lists. If a future's callback starts a collective, attach it before
you start the next collective. Contiguous tensors are used in place; other tensors, and lists of tensors, go through a
copy.

Errors: calls are matched by their order, so a rank that skips one of two identical calls causes wrong sums, as with any
backend. An uncaught exception ends the job, and a rank that waits for one that has exited gets an error.
`group.abort()` from another thread ends a waiting call, and `group.set_timeout()` applies to later calls.

Launching: with `mpi://`, rank 0 serves a store that only the job can use. The drop-in reaches child processes by
setting HPCDIST_DROPIN=torch, and under an MPI launcher it overrides the script's `init_method`. Under torchrun, each
collective across nodes starts with a small all-reduce that checks that all ranks make the same call. Without the C
extension or shared memory, Gloo then carries everything.

Options: the algorithm "reproducible" covers all dense reductions. The key "selection" defaults to HPCDIST_SELECTION.
`pg_options={"through_host": True}` copies CUDA tensors through host memory, so that the ranks of a call may pass
tensors on different kinds of devices. `send`, `recv`, sparse tensors and a process without CuPy always copy in that
way. With "cpu:hpcdist,cuda:nccl", `pg_options` go to NCCL, and hpcdist's calls report neither `is_completed()` nor the
source of a `recv`.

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
