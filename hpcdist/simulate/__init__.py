"""Offline analysis of schedules: cost model, network simulator (experimental) and interleaving checks."""
