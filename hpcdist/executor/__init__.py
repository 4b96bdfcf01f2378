"""Executors: bind a rank's program to its buffers once, then run it any number of times, blocking or not."""
