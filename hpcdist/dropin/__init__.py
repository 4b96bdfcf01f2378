"""A drop-in for mpi4py: communicators whose blocking collectives run on hpcdist.

Use `hpcdist.wrap(comm)` in a program, or `python -m hpcdist.dropin script.py` to run one unmodified. Only `messages`,
`requests` and `engine` import NumPy and the collectives, and they are loaded when a call first needs them.

A process serves at most 64 communicators at a time. If a program keeps creating and freeing communicators of different
ranks, later ones use hpcdist only above 1 MiB, where the set-up pays off.

HPCDIST_DROPIN turns the drop-in on without its launcher. Its value is `1`, or some of `always`, `report` and
`reproducible` with commas between them, or `torch` for only PyTorch's groups. The default is `0`.

`--report` counts a nonblocking call only until it has started, and omits `torch.distributed` and direct calls of
hpcdist. Point-to-point, one-sided, neighborhood and persistent calls are neither changed nor counted.
"""
