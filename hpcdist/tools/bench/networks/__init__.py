"""Benchmark of training step time when storage traffic shares the all-reduce network or uses a separate one."""
