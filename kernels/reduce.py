"""NumPy implementations of element-wise reductions, averaging and copies on host buffers.

A float16 or bfloat16 sum is computed in float32 and rounded once per addition, as in NumPy and ml_dtypes.
engine/reduce.c gives the bits of `combine_in_order`, except that it may keep the other one of two NaNs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial, reduce

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

DTYPES: dict[str, np.dtype] = {
    "float64": np.dtype(np.float64),
    "float32": np.dtype(np.float32),
    "float16": np.dtype(np.float16),
    "bfloat16": np.dtype(ml_dtypes.bfloat16),
    "int32": np.dtype(np.int32),
    "int64": np.dtype(np.int64),
}

HALF_FLOATS = (DTYPES["float16"], DTYPES["bfloat16"])

# Collectives also reduce these dtypes. In host memory they use NumPy's loops for them.
_OTHERS = ("bool", "int8", "int16", "uint8", "uint16", "uint32", "uint64", "complex64", "complex128")
HOST_DTYPES: dict[str, np.dtype] = DTYPES | {name: np.dtype(name) for name in _OTHERS}

_UFUNCS: dict[str, np.ufunc] = {
    "sum": np.add,
    "avg": np.add,
    "max": np.maximum,
    "min": np.minimum,
    "prod": np.multiply,
    "band": np.bitwise_and,
    "bor": np.bitwise_or,
    "bxor": np.bitwise_xor,
}

OPS = ("sum", "avg", "max", "min", "prod")
BITWISE = ("band", "bor", "bxor")
LOGICAL = {"land": "band", "lor": "bor", "lxor": "bxor"}  # each is the bitwise operator applied to truth values
HOST_OPS = (*OPS, *BITWISE, *LOGICAL)
PAGE, LINE = 4096, 64  # bytes
SLOW = range(1 << 11, 1 << 19)  # copy sizes in bytes at which memcpy's speed depends on the page offsets
PIECE = 1 << 15  # bytes reduced at a time, few enough to stay in cache


def binary(op: str) -> np.ufunc:
    """Return the NumPy ufunc for a reduction operation. "avg" maps to addition; `average` does the division.

    Raises:
        ValueError: If `op` is unknown.
    """
    if op not in _UFUNCS:
        raise ValueError(f"there is no operation {op!r}; choose from {', '.join(_UFUNCS)}.")
    return _UFUNCS[op]


def ops_for(dtype: np.dtype) -> tuple[str, ...]:
    """Return the operators that are defined for arrays of `dtype`, which must be one of `HOST_DTYPES`."""
    if dtype.kind == "b":
        return tuple(op for op in HOST_OPS if op != "avg")
    if dtype.kind == "c":
        return "sum", "avg", "prod"
    return HOST_OPS if dtype.kind in "iu" else OPS


def combination(op: str, left: NDArray, right: NDArray, out: NDArray) -> Callable[[], object]:
    """Return a zero-argument callable that writes `left` op `right` into `out`, which may be either operand.

    The result is bitwise identical whichever operand `out` aliases. Single-element arrays go through a temporary,
    because NumPy would otherwise keep a different NaN when both operands are NaN.
    """
    combine = binary(op)
    if out.size != 1 and combine in (np.add, np.multiply):
        return partial(combine, left, right, out)  # positional `out` saves 0.15 us; max and min need the keyword
    if out.size != 1:
        return partial(combine, left, right, out=out)
    result = np.empty_like(out)

    def combine_one() -> None:
        combine(left, right, out=result)
        out[...] = result

    return combine_one


def copy(target: NDArray, source: NDArray) -> None:
    """Copy between non-overlapping arrays of equal size and dtype, avoiding slow memcpy (see engine/vectors.h)."""
    further = (target.ctypes.data - source.ctypes.data) % PAGE
    if 0 < further < LINE and SLOW.start <= source.nbytes < SLOW.stop and source.itemsize <= 8:
        number = f"u{source.itemsize}"
        np.positive(source.view(number), out=target.view(number))  # a vectorized loop instead of memcpy
    else:
        np.copyto(target, source)


def split_divisor(divisor: float) -> tuple[float, float]:
    """Return (factor, rest) with x / divisor == x * factor / rest, for averaging without overflow.

    `factor` is a power of two and `rest` is at most 1. Scaling each term by `factor` keeps a sum from overflowing.
    """
    mantissa, exponent = math.frexp(divisor)
    factor = math.ldexp(1.0, -max(0, exponent - (mantissa == 0.5)))
    return factor, divisor * factor


def average(total: NDArray, size: float) -> None:
    """Divide a floating-point sum by `size` in place. 16-bit floats are divided in float32 and rounded once."""
    wide = np.float32 if total.dtype.itemsize == 2 else total.dtype
    np.divide(total, np.asarray(size, wide), out=total, dtype=wide, casting="unsafe")


def combine_in_order(
    op: str,
    sources: Sequence[NDArray],
    targets: Sequence[NDArray],
    divisor: float = 1,
    factors: Sequence[float] | None = None,
) -> None:
    """Reduce `sources` element-wise from left to right and write the result to every target.

    All arrays must have the same dtype and size, and a target may also be a source. 16-bit floats accumulate in float32
    and are rounded once. A floating-point sum is divided by `divisor` in two stages (`split_divisor`): each source is
    scaled before it is added and the sum is divided by the rest, so the average of finite values is finite.
    `factors` gives each source's scale instead, and the sum is then divided by `divisor` itself.
    """
    factor, rest = split_divisor(divisor)
    factors, rest = ([factor] * len(sources), rest) if factors is None else (factors, divisor)
    dtype, count = sources[0].dtype, sources[0].size
    wide = np.dtype(np.float32) if dtype in HALF_FLOATS else dtype
    length = PIECE // wide.itemsize
    with np.errstate(all="ignore"):
        for first in range(0, count, length):
            piece = slice(first, first + length)
            pieces = [source[piece].astype(wide, copy=False) for source in sources]
            pieces = [piece if by == 1 else piece * wide.type(by) for piece, by in zip(pieces, factors, strict=True)]
            total = _combined(binary(op or "sum"), pieces)
            if rest != 1:
                average(total, rest)
            for target in targets:
                target[piece] = total


def _combined(combine: np.ufunc, pieces: Sequence[NDArray]) -> NDArray:
    """Reduce the arrays in `pieces` from left to right into a new array.

    Arrays of length 1 are not reduced in place, because NumPy would then keep a different one of two NaNs.
    """
    if len(pieces) == 1:
        return pieces[0].copy()
    if combine is np.multiply and pieces[0].dtype.kind == "c":
        return reduce(_complex_product, pieces)
    total = combine(pieces[0], pieces[1])
    for other in pieces[2:]:
        total = combine(total, other, out=total) if len(total) > 1 else combine(total, other)
    return total


def _complex_product(a: NDArray, b: NDArray) -> NDArray:
    """Multiply without the fused multiply-adds that NumPy uses on some CPUs, so that all CPUs give the same bits."""
    product = np.empty_like(a)
    product.real, product.imag = a.real * b.real - a.imag * b.imag, a.real * b.imag + a.imag * b.real
    return product
