"""Intra-node executors, in which ranks read and write each other's memory directly."""
