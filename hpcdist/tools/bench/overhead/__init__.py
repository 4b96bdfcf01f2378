"""Benchmark of the checkpointing overhead in a training run.

`report` defines the command and the tables; `ranks` is the program that each rank runs.
"""
