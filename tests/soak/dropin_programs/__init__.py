"""mpi4py programs that `soak.dropin_speed` times with and without the drop-in."""
