"""Hand a collective to a library: to MPI on host or GPU arrays, or to NCCL."""
