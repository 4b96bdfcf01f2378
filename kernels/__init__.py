"""Arithmetic on buffers: C extensions for the CPU, CUDA kernels, and their NumPy reference implementations."""

from hpcdist._version import require
from hpcdist.util.import_hooks import after_import

after_import("numpy", lambda: require("numpy"))  # the drop-in leaves it to the program to configure and import NumPy
