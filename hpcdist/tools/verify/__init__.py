"""Run all ranks' programs in one process and in random orders, to find races and deadlocks for `hpcdist verify`."""
