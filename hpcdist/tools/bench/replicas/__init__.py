"""Benchmark of the replicated, fault-tolerant all-reduce against an unreplicated one."""
