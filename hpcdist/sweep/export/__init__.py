"""`hpcdist export`: write a tuning file for an MPI library from a sweep of the library's own algorithms.

`table` finds the fastest algorithm for each range of sizes. `openmpi`, `mpich_json` and `ucc` write the file formats,
and `command` is the CLI.
"""
