"""Generate test inputs whose reduction is exact in their dtype, in any order of the operands.

A check with a tolerance misses a lost low bit, and all-ones inputs miss a permuted chunk. Here a counter-based hash
gives every (rank, index) pair its own value, from a range in which no partial result of any subset of the ranks is
rounded. Results can therefore be compared bit for bit.

==========  ===========================================  ============================================
Operation   Input element                                Why no partial result is rounded
==========  ===========================================  ============================================
sum, avg    a nonzero integer, at most L / ranks         partial sums are integers up to L = 2**bits
prod        plus or minus a power of two other than 1    partial exponents stay in the dtype's range
max, min    as for sum                                   there is no arithmetic
==========  ===========================================  ============================================

An average is the exact sum divided by the number of ranks and rounded once (toward zero for integers).

With more than L ranks (256 for bfloat16 sums, 14 for float16 products), not every rank can hold such a value. A window
of L consecutive ranks, which moves with the index, then holds the values. The other ranks hold the identity element:
0, or 1 for a product.

Hashing every element of a large buffer would take longer than its all-reduce. So each block after the first
`TABLE_BLOCKS` repeats some of their elements, from a pseudo-random position.
The data has no period that a wrong offset could match.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

# log2 of the limit L up to which a dtype represents all integers exactly; integer types reserve a sign bit.
SUM_BITS = {"float64": 53, "float32": 24, "float16": 11, "bfloat16": 8, "int64": 62, "int32": 30}
# Largest |exponent| e such that 2**e and 2**-e are normal numbers; integer types use only e > 0.
PROD_BITS = {"float64": 1022, "float32": 126, "float16": 14, "bfloat16": 126, "int64": 62, "int32": 30}

BLOCK = 1 << 16  # elements per block, so that temporary arrays fit in the cache at any buffer size
TABLE_BLOCKS = 4


def inputs(rank: int, size: int, count: int, dtype: np.dtype, op: str, seed: int = 0, start: int = 0) -> NDArray:
    """Generate `count` pseudo-random test values for the input buffer of `rank`, beginning at index `start`.

    Args:
        rank: The contributing rank.
        size: Number of ranks.
        count: Number of elements.
        dtype: NumPy element type; its name must be a key of `SUM_BITS`.
        op: "sum", "avg", "max", "min" or "prod".
        seed: Random seed.
        start: Index of the first element, for generating a long buffer in blocks.

    Returns:
        An array of shape (count,) and type `dtype`.
    """
    return _generated(_inputs_at, (rank, size, dtype, op, seed), start, count, dtype)


def expected(size: int, count: int, dtype: np.dtype, op: str, seed: int = 0, start: int = 0) -> NDArray:
    """Return the exact result of reducing the test inputs of all `size` ranks, for `count` elements from `start`."""
    return _generated(_reduced_at, (size, dtype, op, seed), start, count, dtype)


def _generated(values_at: Callable[..., NDArray], arguments: tuple, start: int, count: int, dtype: np.dtype) -> NDArray:
    """Return `count` elements from `start` of the buffer whose table is `values_at(index, *arguments)`."""
    result = np.empty(count, dtype)
    for block in range(start // BLOCK, -(-(start + count) // BLOCK)):
        low = max(start, block * BLOCK)
        high = min(start + count, (block + 1) * BLOCK)
        first = _position_of(block) + low % BLOCK
        if block >= TABLE_BLOCKS and count >= BLOCK:
            values = _table(values_at, arguments, TABLE_BLOCKS * BLOCK)[first : first + high - low]
        else:
            values = values_at(np.arange(first, first + high - low, dtype=np.uint64), *arguments)
        result[low - start : high - start] = values
    return result


def _position_of(block: int) -> int:
    """Return the index in the table from which a block takes its elements."""
    if block < TABLE_BLOCKS:
        return block * BLOCK
    return xxh3_64_intdigest(block.to_bytes(8, "little")) % ((TABLE_BLOCKS - 1) * BLOCK)


@lru_cache(maxsize=4)
def _table(values_at: Callable[..., NDArray], arguments: tuple, count: int) -> NDArray:
    return np.concatenate([values_at(np.arange(*bounds, dtype=np.uint64), *arguments) for bounds in blocks(count)])


def _inputs_at(index: NDArray, rank: int, size: int, dtype: np.dtype, op: str, seed: int) -> NDArray:
    draw = _powers_of_two if op == "prod" else _integers
    return draw(rank, size, index, dtype, _hash(index, rank, seed))


def blocks(count: int) -> Iterator[tuple[int, int]]:
    """Split `range(count)` into consecutive (low, high) bounds of at most `BLOCK` elements."""
    return ((low, min(low + BLOCK, count)) for low in range(0, count, BLOCK))


def _reduced_at(index: NDArray, size: int, dtype: np.dtype, op: str, seed: int) -> NDArray:
    """Return the expected reduction of the table's elements `index`, computed in a 64-bit type."""
    combine = {"sum": np.add, "avg": np.add, "prod": np.multiply, "max": np.maximum, "min": np.minimum}[op]
    wide = np.int64 if dtype.kind == "i" else np.float64
    total = _inputs_at(index, 0, size, dtype, op, seed).astype(wide)
    for rank in range(1, size):
        combine(total, _inputs_at(index, rank, size, dtype, op, seed).astype(wide), out=total)
    return _divided(total, size).astype(dtype) if op == "avg" else total.astype(dtype)


def _divided(total: NDArray, size: int) -> NDArray:
    """Divide `total` by the number of ranks, rounding integers toward zero.

    Rounding to float64 here and later to a type with less than half as many bits is equivalent to rounding once.
    """
    return np.sign(total) * (np.abs(total) // size) if total.dtype.kind == "i" else total / size


def _integers(rank: int, size: int, index: NDArray, dtype: np.dtype, draw: NDArray) -> NDArray:
    """Turn the random hashes `draw` into test integers small enough that their sum over ranks is exact in `dtype`."""
    limit = 1 << SUM_BITS[dtype.name]
    window = min(size, limit)
    largest = limit // window
    value = (draw % np.uint64(2 * largest)).astype(np.int64) - largest
    value += value >= 0
    return _windowed(value, 0, rank, size, index, window).astype(dtype)


def _powers_of_two(rank: int, size: int, index: NDArray, dtype: np.dtype, draw: NDArray) -> NDArray:
    """Turn the random hashes `draw` into signed powers of two whose product over all ranks is exact in `dtype`."""
    limit = PROD_BITS[dtype.name]
    window = min(size, limit)
    exponent = (1 + (draw >> np.uint64(2)) % np.uint64(limit // window)).astype(np.int64)
    sign = np.where(draw & np.uint64(1), 1, -1)
    if dtype.kind == "i":
        value = sign << exponent
    else:
        value = np.ldexp(sign.astype(np.float64), np.where(draw & np.uint64(2), exponent, -exponent))
    return _windowed(value, 1, rank, size, index, window).astype(dtype)


def _windowed(value: NDArray, neutral: int, rank: int, size: int, index: NDArray, window: int) -> NDArray:
    """Limit the contributors of each element to `window` ranks, so that its reduction stays exact on many ranks.

    The contributors are consecutive ranks, starting at `index % size`. They keep `value`, and all other ranks get the
    identity element `neutral`.
    """
    if window == size:
        return value
    distance = (np.uint64(rank + size) - index % np.uint64(size)) % np.uint64(size)
    return np.where(distance < np.uint64(window), value, neutral)


def _hash(index: NDArray, rank: int, seed: int) -> NDArray:
    """Return a 64-bit hash per index, using the output function of SplitMix64 (Steele et al., 2014)."""
    origin = (rank * 0xD1B54A32D192ED03 + seed * 0x8CB92BA72F3D8DD7) & 0xFFFFFFFFFFFFFFFF
    z = (index + np.uint64(origin)) * np.uint64(0x9E3779B97F4A7C15)
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return z ^ (z >> np.uint64(31))
