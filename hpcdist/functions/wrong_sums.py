"""Say what a function has done in place of an all-reduce, from one rank's result. This module does not need MPI."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

COPY = "it returns the sums in another array, which is ignored; write them into the buffer, as in buffer[:] = result"
UNCHANGED = "it leaves the buffer unchanged; it must sum in place, as in buffer[:] = result"
MEAN = "it gives the mean over the ranks; it must give their sum, which training divides itself"


class Sums(NamedTuple):
    """The right result over `ranks` ranks, and the largest error of each element that rounding can explain."""

    total: NDArray
    tolerance: NDArray | float
    ranks: int

    def errors_of(self, result: NDArray) -> NDArray[np.bool_]:
        """Return which elements of `result` are wrong."""
        return ~(np.abs(result - self.total) <= self.tolerance)

    def usual_mistake(self, terms: NDArray, result: NDArray, returned: object) -> str:
        """Return `COPY`, `MEAN` or `UNCHANGED` if that explains a wrong `result`, and otherwise "".

        Args:
            terms: What the buffer held before the call.
            result: What it holds afterwards.
            returned: What the function has returned, on the host.
        """
        if not self.errors_of(result.astype(np.float64) * self.ranks).any():
            return MEAN
        is_like = isinstance(returned, np.ndarray) and returned.size == result.size and returned.dtype.kind not in "OSU"
        if is_like and not self.errors_of(np.ravel(returned)).any():  # type: ignore[call-overload]
            return COPY
        return UNCHANGED if np.array_equal(result, terms) else ""


def first_run(mask: NDArray[np.bool_]) -> slice:
    """Return the first run of true elements in `mask`, which must have one."""
    start = int(mask.argmax())
    return slice(start, start + int(np.append(mask[start:], False).argmin()))


def named(part: slice) -> str:
    """Return how a user would write these elements, such as "buffer[4:8]"."""
    return f"buffer[{part.start}]" if part.stop - part.start == 1 else f"buffer[{part.start}:{part.stop}]"
