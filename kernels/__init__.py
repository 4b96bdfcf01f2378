"""Arithmetic on buffers: Numba-compiled CPU loops, CUDA kernels, and their NumPy reference implementations."""
