"""Benchmark of asynchronous training presets on virtual hosts: undisturbed, with a straggler, and with failures.

`report` defines the command and the tables, `runs` launches the jobs and injects the faults, and `ranks` is the program
that each rank runs.
"""
