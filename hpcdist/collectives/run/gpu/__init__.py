"""Run schedules on CuPy arrays.

`plans` lowers a schedule for one element count, and `graph` turns that program into messages, copies and kernels.
`reference` interprets the graph in Python, and sends with `hpcdist.transport.mpi`. `compiled` hands it to
`kernels/engine/graph.c`, which calls `MPI_Isend` through `kernels/engine/waits.c`.
"""
