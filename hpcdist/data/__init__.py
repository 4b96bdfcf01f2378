"""Data sets: importing users' files, validating and reading HDF5, scaling features, and shuffling samples."""
