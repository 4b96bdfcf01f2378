"""Fault-tolerance benchmarks: recovery of all-reduces and training runs from rank and host failures."""
