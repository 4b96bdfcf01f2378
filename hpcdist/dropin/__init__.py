"""A drop-in for mpi4py: communicators whose blocking buffer collectives run on hpcdist.

Use `hpcdist.wrap(comm)` in a program, or `python -m hpcdist.dropin script.py` to run one unmodified.
"""
