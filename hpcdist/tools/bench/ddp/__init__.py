"""Benchmark of hpcdist's PyTorch adapter against DistributedDataParallel over Gloo.

`report` defines the command and the table. `ranks` is the program that each rank runs; it requires torch.
"""
