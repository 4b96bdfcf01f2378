"""Benchmark of hpcdist's `torch.distributed` backend against Gloo.

`report` defines the command and the table. `ranks` is the program that each rank runs; it requires torch.
"""
