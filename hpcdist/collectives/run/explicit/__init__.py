"""Run an all-reduce that is written in plain mpi4py, as it is or as a compiled schedule."""
