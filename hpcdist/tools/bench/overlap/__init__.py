"""Benchmark of overlapping a non-blocking all-reduce with computation, for each way of making progress.

`report` defines the command and the tables; `ranks` is the program that each rank runs.
"""
