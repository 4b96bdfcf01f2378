"""Benchmark of training with combined data, pipeline and expert parallelism, compared with simulated step times.

`report` defines the command, the table and the timelines; `ranks` is the program that each rank runs.
"""
