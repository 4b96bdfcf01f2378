"""Single-node benchmark of GPU all-reduce, compared with device copies, MPI and NCCL.

`report` defines the command and the tables. `ranks` is the rank program, which selects its GPU before MPI starts.
`bench` times the all-reduces at each size, and `services` detects CUDA MPS.
"""
