"""CUDA kernels for the element-wise sum, product, maximum, minimum or bitwise reduction of up to 64 arrays.

Sources are reduced left to right, ((source 0 op source 1) op source 2) ..., so the result never depends on arrival
order. 16-bit floats accumulate in float32 and are rounded once, at the end. With two sources this matches
`reduce.binary`; with more it can differ from repeated pairwise reduction.

Results are bitwise identical to NumPy on x86, with one exception: if both operands are NaN, the kernels always keep
the left one, while NumPy does so only in most cases.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, Count, Device, blocks_for
from hpcdist.kernels.reduce import BITWISE, HOST_DTYPES, ops_for

OPS = ("sum", "prod", "max", "min")
MOST = 64  # maximum number of sources, and of targets, per launch; must match operators.cuh


def combine_at(
    op: str,
    kind: str,
    targets: Sequence[int],
    sources: Sequence[int],
    count: int,
    factors: Sequence[float] = (),
    divisor: float = 1,
    most_blocks: int = 0,
    *,
    on: Device = CUDA,
) -> None:
    """Launch a kernel that reduces arrays element-wise, given raw addresses that it does not validate.

    The addresses may point to any memory that the device can access. The caller must ensure that they are valid.

    Args:
        op: "sum", "prod", "max" or "min".
        kind: Name of the element dtype, such as "float32".
        targets: Addresses of the output arrays, which must not overlap each other.
        sources: Addresses of the input arrays. Each must be identical to a target or overlap no target.
        count: Number of elements in each array.
        factors: For a sum of floats, what each source is multiplied by: 1, or one common smaller number.
        divisor: What such a sum is divided by.
        most_blocks: The largest grid, or 0 for a thread per vector.
        on: Device that runs the kernel.

    Raises:
        ValueError: If the operation or dtype is unsupported, or there are not 1 to 64 sources and 1 to 64 targets.
    """
    _check_array_counts(len(targets), len(sources))
    _check_kernel(op, kind)
    if count == 0:
        return
    blocks = blocks_for(count * HOST_DTYPES[kind].itemsize // 16)
    blocks = min(blocks, most_blocks or blocks)
    scales: tuple[Any, ...] = ()
    if factors or divisor != 1:
        op = "avg"
        mask = sum(1 << row for row, factor in enumerate(factors) if factor != 1)
        scales = np.uint64(mask), np.float64(min(factors, default=1)), np.float64(divisor)
    if len(targets) == 1 and len(sources) == 2:
        pair = (np.uint64(at) for at in (*targets, *sources))
        on.launch("combine", f"{op}_two_{kind}", blocks, (*pair, Count(count), *scales))
    else:
        rows = _table(targets), np.int32(len(targets)), _table(sources), np.int32(len(sources))
        on.launch("combine", f"{op}_rows_{kind}", blocks, (*rows, count, *scales))


def _check_array_counts(targets: int, sources: int) -> None:
    for number, what in ((targets, "targets"), (sources, "sources")):
        if not 1 <= number <= MOST:
            raise ValueError(f"there are {number} {what}; a kernel takes from 1 to {MOST}")


def _check_kernel(op: str, kind: str) -> None:
    if kind not in HOST_DTYPES:
        raise ValueError(f"the dtype of the arrays must be one of {', '.join(HOST_DTYPES)}, got {kind}")
    if op not in (defined := [candidate for candidate in OPS + BITWISE if candidate in ops_for(HOST_DTYPES[kind])]):
        raise ValueError(f"there is no kernel for {op!r} on {kind}; choose from {', '.join(defined)}")


def _table(at: Sequence[int]) -> NDArray:
    """Pack addresses into one by-value kernel argument, so that the launch needs no host-to-device copy."""
    table = np.zeros(MOST, np.uint64)
    table[: len(at)] = at
    return table.view(np.dtype((np.void, table.nbytes)))
