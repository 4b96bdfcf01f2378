"""The correctly rounded sum of a distributed array."""

from __future__ import annotations

from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.call.calls import allreduce
from hpcdist.device.foreign import as_array
from hpcdist.device.transfers import on_host
from hpcdist.errors import ArgumentError
from hpcdist.kernels.exact_sum import WIDTH, accumulate, rounded
from hpcdist.mpi.collective_errors import raise_together
from hpcdist.transport.mpi import transport_of

FLOATS = ("float64", "float32", "float16", "bfloat16")


def global_sum(comm: MPI.Comm, x: Any) -> float:
    """Return the sum of all elements of `x` on all ranks, computed exactly and rounded once to a double.

    Blocking and collective over `comm`. The result equals `math.fsum` of the elements, so it depends neither on their
    order nor on how they are divided among the ranks. It is NaN if there is a NaN or infinities of both signs, and
    infinite if there is another infinity or the exact sum is out of range.

    For a result that is the same on any number of ranks, the terms must not depend on the partition. BLAS does not
    guarantee that for `A_local @ x`: use `(A_local * x).sum(1)`, which adds each row of a C-ordered matrix alike. A
    vector of sums needs one call per element.

    It is slower if neighbouring values differ by more than 49 binary orders of magnitude.

    Args:
        comm: An mpi4py intracommunicator.
        x: This rank's floats: an array of float64, float32, float16 or bfloat16, a list, or a number. Shapes and dtypes
            may differ between ranks, and a part may be empty. Masked elements are left out. A device array is copied
            to the host.

    Raises:
        ArgumentError: On all ranks, if any rank passes something else.

    Example:
        `global_sum(comm, [1e100, 1.0, -1e100])` is exactly `comm.size`.
    """
    total, problem = np.zeros(WIDTH + 1, np.int64), None
    try:
        total[:WIDTH] = accumulate(_floats(x))
    except (TypeError, ValueError) as error:
        total[WIDTH], problem = 1, str(error)
    if allreduce(comm, total)[WIDTH]:
        raise_together(transport_of(comm).exchange(problem, "agree on global_sum"), ArgumentError)
    return rounded(total[:WIDTH])


def _floats(x: Any) -> NDArray:
    if isinstance(x, list | tuple) and any(hasattr(kind, "compressed") for kind in set(map(type, x))):
        x = np.ma.array(x)  # `np.array` would drop the members' masks
    is_masked = hasattr(x, "compressed")  # `np.ma` is slow to import
    values = on_host(x.compressed() if is_masked else as_array(x))
    if values.size and values.dtype.name not in FLOATS:
        raise TypeError(f"global_sum needs one of {', '.join(FLOATS)}, got {values.dtype}")
    return values
