"""Pack small integers as digits of 64-bit words in an arbitrary base, using close to log2(base) bits each.

Consecutive values go into consecutive words, so that packing vectorizes.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.host_loops import loops_for

WORD = 8  # bytes


def loop(name: str) -> Callable[..., None] | None:
    """Return the function `name` of the C extension `kernels._loops`, or None if compiled code is unavailable.

    The compiled functions give the same bits as the NumPy fallbacks and are several times as fast.
    """
    return getattr(loops_for(), name, None)


def digits_in(base: int) -> int:
    """Return the number of base-`base` digits that fit in a 64-bit word."""
    return int(64 / math.log2(base))


def compiled(name: str, *arguments: NDArray | int) -> bool:
    """Try to call the compiled function `name` of `kernels._loops`, and return whether it ran.

    It does not run if compiled code is unavailable, or if an array is misaligned or not contiguous. The caller must
    then fall back to NumPy.
    """
    arrays = (argument for argument in arguments if isinstance(argument, np.ndarray))
    if not (call := loop(name)) or not loops_for(*arrays):
        return False
    call(*arguments)
    return True


def codes_for(count: int, words: NDArray[np.uint64], base: int) -> NDArray[np.float32]:
    """Allocate the array of base-`base` digits that will be packed into the 64-bit `words`.

    The caller fills the first `count` digits. The rest are padding and are set to zero.
    """
    codes = np.empty(len(words) * digits_in(base), np.float32)
    codes[count:] = 0
    return codes


def rows_of(values: NDArray, block: int) -> NDArray[np.float32]:
    """Return a copy of `values` as rows of length `block`, with the last row zero-padded."""
    rows = np.zeros((-(-len(values) // block), block), np.float32)
    rows.reshape(-1)[: len(values)] = values
    return rows


def pack(codes: NDArray[np.float32], base: int, words: NDArray[np.uint64]) -> None:
    """Pack the integers `codes`, each from 0 to `base - 1`, as digits of the 64-bit `words`.

    The first `len(words)` codes become the most significant digits of the words, the next ones the second digits, and
    so on.
    """
    if not compiled("pack", codes, words, digits_in(base), base):
        words[...] = 0
        for digit in codes.reshape(digits_in(base), len(words)):
            words *= np.uint64(base)
            words += digit.astype(np.uint64)


def unpack(words: NDArray[np.uint64], base: int) -> NDArray[np.float32]:
    """Return the base-`base` digits of the 64-bit `words` as a flat float32 array. This is the inverse of `pack`."""
    codes = np.empty((digits_in(base), len(words)), np.float32)
    if not compiled("unpack", codes, words, len(codes), base):
        left, by = words, np.uint64(base)
        for digit in codes[::-1]:
            higher = left // by
            digit[...], left = left - higher * by, higher
    return codes.reshape(-1)
