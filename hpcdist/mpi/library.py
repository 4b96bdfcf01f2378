"""Inspect the MPI shared libraries that are loaded in this process."""

from __future__ import annotations

import ctypes
import logging
import os
import re
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.device.cuda_aware import Awareness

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


def probed_awareness(comm: MPI.Intracomm, call: str = "messages", root: int = 0) -> Awareness:
    """Return whether MPI's `call` takes device memory. If the rank `root` does not know, it probes. Collective."""
    from hpcdist.device import cuda_aware
    from hpcdist.mpi.collective_errors import on_all

    library = next(iter(libraries()), "")

    def ask() -> tuple[Awareness, Awareness | None]:
        messages, awareness = (cuda_aware.known(library, os.environ, name) for name in (cuda_aware.MESSAGES, call))
        if awareness.aware is not None or messages.aware is False:
            return awareness, None
        probed = cuda_aware.probe_once(library, call)
        return cuda_aware.known(library, os.environ, call), probed

    awareness, probed = comm.bcast(on_all(comm, lambda: ask() if comm.rank == root else None), root)
    if probed:
        cuda_aware.adopt(library, probed)
    return awareness


@cache
def problem_with_device_memory() -> str:
    """Return an error message if MPI is not CUDA-aware, and warn if that cannot be determined."""
    from hpcdist.device import cuda_aware

    library = next(iter(libraries()), "")
    awareness = cuda_aware.known(library, os.environ)
    advice = f"hpcdist.allreduce takes CuPy arrays under any MPI, and {cuda_aware.ENVIRONMENT}=1 skips this check"
    if awareness.aware is None and not query(library, "MPIX_Query_cuda_support"):
        awareness = cuda_aware.probe_once(library)  # Open MPI also denies the support that it has through UCX
        if awareness.aware is None:
            logging.getLogger("hpcdist.explicit").warning(
                "this MPI may crash on CuPy buffers (%s); %s", awareness.source, advice
            )
    if awareness.aware is False:
        return f"a CuPy buffer needs a CUDA-aware MPI, and this one is not ({awareness.source}); {advice}"
    return ""
