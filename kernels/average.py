"""Kernels that turn a sum over ranks into a mean, with an optional cast to another dtype.

Floats are divided in their own dtype (16-bit floats in float32) and the quotient is rounded once to the output dtype.
A cast from float64 to a 16-bit float goes through float32.

An integer sum can overflow, so the upper and lower halves of each integer's bits are summed separately (`split`) and
then recombined (`join`). The resulting mean is exact and rounded toward zero.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, Count, Device, addresses, blocks_for
from hpcdist.kernels.reduce import DTYPES

FLOATS = tuple(name for name, dtype in DTYPES.items() if dtype.kind != "i")
INTEGERS = tuple(name for name in DTYPES if name not in FLOATS)
WIDENED_DTYPES = (
    "float16",
    "bfloat16",
    "int32",
    "int64",
)  # dtypes that are summed in a wider accumulator for an average
PAIRS = tuple((of, to) for of in FLOATS for to in FLOATS)


def average(out: Any, total: Any, size: float, *, on: Device = CUDA) -> None:
    """Launch a kernel that writes `total / size` into `out`, cast to the dtype of `out`.

    Memory traffic per element: the item size of `total` plus that of `out`.

    Args:
        out: Float device array [n]. May be `total` itself if the dtypes are equal.
        total: Float device array [n] holding the sum over ranks.
        size: Positive divisor, usually the number of ranks. Need not be an integer.
        on: Device that runs the kernel.

    Raises:
        TypeError: If an array is not in device memory or does not have a floating-point dtype.
        ValueError: If `size` is not positive, the lengths differ, or the arrays partially overlap.
    """
    of, to = total.dtype.name, out.dtype.name
    if (of, to) not in PAIRS:
        raise TypeError(f"total and out must both have floating-point dtypes, got {of} and {to}")
    if size <= 0:
        raise ValueError(f"size (the divisor of the mean) must be positive, got {size}")
    at = addresses(
        on,
        {"out": out},
        {"total": total},
        counts={"out": total.size, "total": total.size},
        types={"out": to, "total": of},
        in_place=of == to,
    )
    if total.size:
        blocks = blocks_for(max(total.nbytes, out.nbytes) // 16)
        arguments = at["out"], at["total"], np.float64(size), Count(total.size)
        on.launch("average", f"average_{of}_{to}", blocks, arguments)


def split_up(x: NDArray) -> NDArray:
    """Split each integer of `x` into its upper and lower bits, which can be summed over ranks without overflow.

    The two halves are interleaved in the result. This is the NumPy reference for the `split` kernel.
    """
    half = 4 * x.itemsize
    return np.stack([x >> half, x & ((1 << half) - 1)], axis=1).reshape(-1)


def joined(parts: NDArray, size: int) -> NDArray:
    """Return the exact integer mean over `size` ranks. This is the NumPy reference for the `join` kernel.

    `parts` holds the upper and lower bits of each integer, interleaved and already summed over the ranks.
    """
    half = 4 * parts.itemsize
    upper, lower = parts.reshape(-1, 2).T.astype(np.uint64 if parts.dtype.kind == "u" else np.int64)
    above, over = np.divmod(upper, size)
    rest = (over << half) + lower
    mean = (above << half) + rest // size
    return (mean + ((mean < 0) & (rest % size != 0))).astype(parts.dtype)


def split(parts: Any, x: Any, *, on: Device = CUDA) -> None:
    """Launch a kernel that splits each integer into the upper and lower halves of its bits.

    The halves can be summed over ranks without overflow. Memory traffic: three times the size of `x`.

    Args:
        parts: Device array [2n] that receives the interleaved upper and lower halves.
        x: int32 or int64 device array [n], with the same dtype as `parts`.
        on: Device that runs the kernel.

    Raises:
        TypeError: If an array is not in device memory, or the arrays do not have the same integer dtype.
        ValueError: If `parts` is not twice as long as `x`, or the arrays overlap.
    """
    _launch("split", {"parts": parts}, {"x": x}, x, (), on)


def join(out: Any, parts: Any, size: int, *, on: Device = CUDA) -> None:
    """Launch a kernel that computes the exact integer mean, rounded toward zero, from summed bit halves.

    Memory traffic: three times the size of `out`.

    Args:
        out: int32 or int64 device array [n] that receives the mean.
        parts: Device array [2n] holding the output of `split`, summed over all ranks.
        size: Number of ranks in the sum.
        on: Device that runs the kernel.

    Raises:
        TypeError: If an array is not in device memory, or the arrays do not have the same integer dtype.
        ValueError: If `parts` is not twice as long as `out`, or the arrays overlap.
    """
    _launch("join", {"out": out}, {"parts": parts}, out, (size,), on)


def _launch(
    operation: str, writes: dict[str, Any], reads: dict[str, Any], whole: Any, more: tuple[int, ...], on: Device
) -> None:
    """Validate the arrays and launch the `split` or `join` kernel. `whole` is the array of unsplit integers."""
    kind, both = whole.dtype.name, {**writes, **reads}
    if kind not in INTEGERS:
        raise TypeError(f"{operation} needs int32 or int64 arrays, got {kind}")
    counts = {name: whole.size * (2 if name == "parts" else 1) for name in both}
    at = addresses(on, writes, reads, counts=counts, types=dict.fromkeys(both, kind))
    if whole.size:
        arguments = (*(at[name] for name in both), *more, whole.size)
        on.launch("average", f"{operation}_{kind}", blocks_for(whole.size), arguments)
