"""A C loop around `MPI_Allreduce`, compiled at run time, which times an MPI library without Python's overhead."""

from __future__ import annotations

import ctypes
import os
import shlex
from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from hpcdist.tools.bench.harness.processes import Process, temporary_folder

if TYPE_CHECKING:
    from mpi4py import MPI

# Intel MPI's wheel has no mpi.h. Handles are pointers or ints, and a register-sized argument can hold either.
SOURCE = """
typedef unsigned long word;
typedef int allreduce(word input, word output, word count, word datatype, word op, word comm);

void loop(const word *call, int iterations) {
    while (iterations--) ((allreduce *)call[0])(call[1], call[2], call[3], call[4], call[5], call[6]);
}
"""


@cache
def compiled() -> ctypes.CDLL:
    """Compile the loop with $CC, or else with cc, and load it.

    Raises:
        OSError: If there is no compiler, it fails, or its output cannot be loaded.
    """
    compiler = shlex.split(os.environ.get("CC", "")) or ["cc"]
    with temporary_folder() as folder:
        command = [*compiler, "-O2", "-shared", "-fPIC", "-xc", "-", "-o", f"{folder}/loop.so"]
        Process(command).output(SOURCE)
        return ctypes.CDLL(f"{folder}/loop.so")


def allreduce_loop(comm: MPI.Intracomm, array: NDArray[np.float32]) -> Callable[[int], object]:
    """Return a function that sums `array` in place a given number of times. The caller must keep `array` alive."""
    from mpi4py import MPI  # imported here because the process that launches the jobs must not initialize MPI

    function = ctypes.cast(ctypes.CDLL(MPI.__file__).MPI_Allreduce, ctypes.c_void_p).value or 0
    arguments = int(MPI.IN_PLACE), array.ctypes.data, array.size, MPI.FLOAT.handle, MPI.SUM.handle, comm.handle
    return partial(compiled().loop, (ctypes.c_ulong * 7)(function, *arguments))
