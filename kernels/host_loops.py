"""Access to the C loops of codecs, experts, averages, exact sums and optimizers. Each has a NumPy fallback."""

from __future__ import annotations

from functools import cache
from typing import Any

from numpy.typing import NDArray

from hpcdist.kernels.extension import LOOPS, load


@cache
def _module() -> Any:
    return load(LOOPS).module


def loops_for(*arrays: NDArray) -> Any:
    """Return the extension `_loops`, or None if it is unavailable or an array is misaligned or not contiguous."""
    return _module() if all(array.flags.aligned and array.flags.c_contiguous for array in arrays) else None
