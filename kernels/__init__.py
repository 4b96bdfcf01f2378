"""Arithmetic on buffers: C extensions for the CPU, CUDA kernels, and their NumPy reference implementations."""
