"""Check an all-reduce before it is timed."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from hpcdist.sweep.inputs import expected, inputs

if TYPE_CHECKING:
    from mpi4py import MPI


def verify_sum(comm: MPI.Intracomm, name: str, x: NDArray, allreduce: Callable[[], object]) -> None:
    """Check that `allreduce` sums `x` in place. Leave zeros in `x`, whose sums never overflow. Collective.

    Raises:
        AgreedError: On all ranks, if an element is wrong.
    """
    from hpcdist.mpi.collective_errors import agree

    x[:] = inputs(comm.rank, comm.size, x.size, x.dtype, "sum")
    allreduce()
    is_right = np.array_equal(x, expected(comm.size, x.size, x.dtype, "sum"))
    agree(comm, is_right, f"{name} gave a wrong sum of {x.size} elements")
    x[:] = 0
