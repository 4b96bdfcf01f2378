"""A differential test of `hpcdist train` against plain PyTorch, on seeded models, data sets, flags and rank counts.

A run must agree with the plain loop within a relative error of 2e-4, and resume bit for bit. Training with codecs,
presets, half precision or dropout in a pipeline is not compared.
"""
