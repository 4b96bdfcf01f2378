"""Benchmark programs for Python environments that have no hpcdist, or a different commit of it.

Each program is started by its file path and imports the shared timing code, `harness`, from the same directory.
"""
