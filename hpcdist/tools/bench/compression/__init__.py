"""Benchmark of gradient compression on slow links: step time, bytes sent and predicted time for each codec.

`report` defines the command and the tables; `ranks` is the program that each rank runs.
"""
