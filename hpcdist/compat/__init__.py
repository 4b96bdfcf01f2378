"""Backward compatibility: the import paths and names of earlier releases keep working, with a warning.

`aliases` is the table of old names, `importer` resolves them, and `deprecation` issues the warnings.
"""
