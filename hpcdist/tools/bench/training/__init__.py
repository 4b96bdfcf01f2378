"""Benchmark of test accuracy across optimizers, learning-rate policies, precisions, batch sizes and codecs.

`report` defines the command, the configurations and the tables; `ranks` is the program that each rank runs.
"""
