"""Executors, which carry out one rank's sends, receives and reductions for a schedule or a computation graph.

These operations (the rank's "program") are bound to buffers once and can then run many times, blocking or not.
"""
