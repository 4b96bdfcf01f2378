"""Schedules: a data representation of collective algorithms, with verification and lowering to per-rank programs."""
