"""All-reduce benchmarks: hpcdist compared with MPI libraries and Gloo, on one node and on virtual hosts."""
