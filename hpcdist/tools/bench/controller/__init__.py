"""Benchmark of the single-controller runtime, compared with mpi4py.futures, Ray, Dask and Monarch.

`report` defines the command and `tables` renders the results. `ranks` measures dispatch rates and scheduling, `steps`
pipelines and all-reduce between islands (groups of hosts scheduled together), `kills` island failures, and `scale`
thousands of simulated hosts. `functions` holds the workloads that the hosts run.
"""
