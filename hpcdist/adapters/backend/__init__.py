"""The `torch.distributed` backend "hpcdist". See docs/pytorch.md.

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
