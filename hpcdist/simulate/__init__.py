"""Analyse schedules without running them: a cost model, a network simulator (experimental) and race checks."""
