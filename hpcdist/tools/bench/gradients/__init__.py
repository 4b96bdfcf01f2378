"""Benchmark of overlapping gradient communication with computation, using buckets and a sharded optimizer.

`report` defines the command, the lower bound on step time and the tables; `ranks` is the program that each rank runs.
"""
