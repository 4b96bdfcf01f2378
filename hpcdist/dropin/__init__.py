"""A drop-in for mpi4py: communicators whose blocking collectives run on hpcdist.

Use `hpcdist.wrap(comm)` in a program, or `python -m hpcdist.dropin script.py` to run one unmodified. Only `messages`,
`requests` and `engine` import NumPy and the collectives, and they are loaded when a call first needs them.
"""
