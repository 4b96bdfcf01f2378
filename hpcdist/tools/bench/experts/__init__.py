"""Benchmark of mixture-of-experts token dispatch and combine against all-to-all, and of expert rebalancing.

`report` defines the command and the tables, `workloads` generates the routing patterns, `placements` evaluates
rebalancing, and `ranks` is the program that each rank runs.
"""
