"""The `torch.distributed` backend "hpcdist". See docs/pytorch.md.

Every `import torch` imports this package through `entry`, so this file must import nothing.

Modules, from PyTorch down to MPI:
    entry: Registers the backend and `mpi://` with PyTorch.
    rendezvous: Finds the MPI ranks of a process group.
    group: The methods that PyTorch calls.
    engine: Runs a group's collectives in order, in the background if they are asynchronous.
    collectives, messages: Collectives and point-to-point messages on tensors.
    waiting: Timeouts and backoff.
    tensors: NumPy views of tensors.
"""

NAME = "hpcdist"
