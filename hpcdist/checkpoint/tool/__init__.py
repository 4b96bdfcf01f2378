"""`hpcdist checkpoint`: list, verify, compare, convert, export and prune checkpoints in one process, without MPI."""
