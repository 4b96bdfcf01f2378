"""CUDA kernels for top-k sparsification: selecting the largest-magnitude elements and scatter-adding them.

The threshold is found by radix select on the 31 magnitude bits, which sort like the values. Each pass builds a
histogram of one digit and keeps the bin that contains the k-th largest magnitude. Three passes give it exactly.

NaN counts as the largest value, so it is sent and the receiver can detect it. Zeros are never selected. No pass
synchronizes with the host.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcdist.kernels.device import CUDA, Device, addresses, blocks_for

DIGITS = ((20, 11), (10, 10), (0, 10))  # (shift, width) in bits of each pass, most significant digit first
BINS = 2048  # histogram bins for the widest digit; must match sparse.cu
SPAN = 4096  # elements per block in the selection kernels; must match sparse.cu
MAX_ELEMENTS = 2**31 - 1  # limit imposed by int32 indices

SEARCH = np.dtype([("threshold", np.uint32), ("wanted", np.int64)], align=True)


def select(indices: Any, values: Any, x: Any, *, on: Device = CUDA) -> None:
    """Launch kernels that write the indices and values of the k largest-magnitude elements, in index order.

    Of the elements that tie at the threshold, the first ones are selected. If fewer than k are nonzero, the rest of the
    output stays as it is.

    Memory traffic: 20 bytes per element of `x`, plus 8 bytes per selected element.

    Args:
        indices: Output indices, int32 [k], where k is from 1 to n.
        values: Output values, float32 [k].
        x: Input, float32 [n].
        on: Device that holds the arrays and runs the kernels.

    Raises:
        TypeError: If an array is not in device memory or has the wrong dtype.
        ValueError: If an array has an invalid length, or the arrays overlap.
    """
    k = values.size
    if not 1 <= k <= x.size:
        raise ValueError(f"k must be between 1 and the length of x ({x.size}), got {k}")
    if x.size > MAX_ELEMENTS:
        raise ValueError(f"x must have at most {MAX_ELEMENTS} elements for int32 indices, got {x.size}; split it up")
    at = addresses(
        on,
        {"indices": indices, "values": values},
        {"x": x},
        counts={"indices": k, "values": k, "x": x.size},
        types={"indices": "int32", "values": "float32", "x": "float32"},
    )
    search = _search(at["x"], x.size, k, on)
    spans = -(-x.size // SPAN)
    counts = on.empty(spans, np.int64)
    search_address, table = (np.uint64(on.address("workspace", array)) for array in (search, counts))
    blocks = blocks_for(256 * spans)
    on.launch("sparse", "count_selected", blocks, (table, at["x"], x.size, search_address))
    on.launch("sparse", "scan_counts", 1, (table, spans))
    into = at["indices"], at["values"], k
    on.launch("sparse", "write_selected", blocks, (*into, at["x"], x.size, search_address, table))


def _search(x: np.uint64, count: int, k: int, on: Device) -> Any:
    """Launch the radix-select kernels that find the top-k threshold, and return the device struct that will hold it."""
    search, counts = on.put(np.array([(0, k)], SEARCH).view(np.uint8)), on.zeros(BINS, np.uint64)
    search_address, bins = (np.uint64(on.address("workspace", array)) for array in (search, counts))
    for shift, width in DIGITS:
        digit = np.int32(shift), np.int32(width)
        on.launch("sparse", "count_digits", blocks_for(count // 16), (bins, x, count, search_address, *digit))
        on.launch("sparse", "pick_digit", 1, (search_address, bins, digit[0]))
    return search


def scatter_add(out: Any, indices: Any, values: Any, outside: Any, *, on: Device = CUDA) -> None:
    """Launch a kernel that adds `values` to `out` at `indices`, which must be distinct.

    For a deterministic sum over ranks, call this once per source rank, in rank order.

    Memory traffic: 16 bytes per value for dense indices, and up to 72 if each index hits its own 32-byte sector.

    Args:
        out: Dense accumulator, float32 [n].
        indices: Distinct indices into `out`, int32 [m]. Out-of-range indices are skipped.
        values: Values to add, float32 [m].
        outside: Flag, int32 [1], set to 1 if any index is out of range.
        on: Device that holds the arrays and runs the kernel.

    Raises:
        TypeError: If an array is not in device memory or has the wrong dtype.
        ValueError: If an array has the wrong length, or the arrays overlap.
    """
    at = addresses(
        on,
        {"out": out, "outside": outside},
        {"indices": indices, "values": values},
        counts={"out": out.size, "outside": 1, "indices": values.size, "values": values.size},
        types={"out": "float32", "outside": "int32", "indices": "int32", "values": "float32"},
    )
    if values.size:
        arguments = at["out"], out.size, at["indices"], at["values"], values.size, at["outside"]
        on.launch("sparse", "scatter_add", blocks_for(values.size), arguments)
