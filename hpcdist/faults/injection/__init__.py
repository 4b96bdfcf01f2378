"""Fault injection: kill, stop or slow down the ranks of a running job."""
