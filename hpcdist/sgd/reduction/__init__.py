"""Gradient reduction: bucketing, compression, and overlap of communication with the backward pass."""
