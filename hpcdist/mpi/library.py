"""Inspect the MPI shared libraries that are loaded in this process."""

from __future__ import annotations

import ctypes
import re
from pathlib import Path

# Matches each vendor's name for the C library, but not the Fortran or C++ bindings.
LIBMPI = re.compile(r"/lib(mpi|mpich|mpi_abi|mpi_cray|mpi_gnu_\d+|mpi_intel_\d+)\.so[.\d]*$")


def libraries() -> list[str]:
    """Return the paths of the MPI libraries loaded in this process. More than one indicates a broken setup."""
    paths = (line.split()[-1] for line in Path("/proc/self/maps").read_text(encoding="utf-8").splitlines())
    return sorted({path for path in paths if LIBMPI.search(path)})


def query(path: str, function: str) -> int | None:
    """Call the argument-less C function `function` in the shared library at `path` and return its int result.

    Returns None if the library cannot be loaded or has no such function.
    """
    try:
        call = getattr(ctypes.CDLL(path), function)
    except (OSError, AttributeError):
        return None
    return call()
