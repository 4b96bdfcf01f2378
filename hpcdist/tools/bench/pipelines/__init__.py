"""Benchmark of pipeline schedules with fixed-duration passes, compared with their simulated times.

`report` defines the command and the tables; `ranks` is the program that each rank runs.
"""
