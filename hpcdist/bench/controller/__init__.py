"""Benchmark of the single-controller runtime, compared with mpi4py.futures, Ray, Dask and Monarch.

`report` defines the command and `tables` renders the results. `ranks` measures dispatch rates and scheduling, `steps`
pipelines and cross-island all-reduce, `kills` island failures, and `scale` thousands of simulated hosts. `functions`
holds the sharded functions that they call.
"""
