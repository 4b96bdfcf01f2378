"""Small whole numbers as digits of 64-bit words, so that they take hardly more bits than they have.

Neighbouring numbers go into neighbouring words, so that a processor packs many words at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.jit import compiled_function

WORD = 8  # bytes
TILE = 1024  # words that compiled code works on at a time, which stay in the first-level cache


@cache
def loop(name: str) -> Callable[..., int] | None:
    """Compiled code that makes the same bits several times as fast, from `kernels.level_loops`; None to do without."""
    return compiled_function("kernels.level_loops", name)


def digits_in(base: int) -> int:
    """Digits that a word has room for."""
    return int(64 / math.log2(base))


def compiled(name: str, *arguments: NDArray | int) -> bool:
    """Run a loop on whole numbers and arrays, if there is compiled code that can take these; whether there is."""
    arrays = (each for each in arguments if isinstance(each, np.ndarray))
    if not (call := loop(name)) or not all(each.flags.aligned and each.flags.c_contiguous for each in arrays):
        return False
    call(*(each.ctypes.data if isinstance(each, np.ndarray) else each for each in arguments))
    return True


def codes_for(count: int, words: NDArray[np.uint64], base: int) -> NDArray[np.float32]:
    """Memory for all digits of some words: the first `count` are the caller's to write, the others 0."""
    codes = np.empty(len(words) * digits_in(base), np.float32)
    codes[count:] = 0
    return codes


def rows_of(values: NDArray, block: int) -> NDArray[np.float32]:
    """A copy of numbers as rows of `block`, the last one filled up with zeros."""
    rows = np.zeros((-(-len(values) // block), block), np.float32)
    rows.reshape(-1)[: len(values)] = values
    return rows


def pack(codes: NDArray[np.float32], base: int, words: NDArray[np.uint64]) -> None:
    """Write `codes` [digits x words], from 0 to base - 1: first the highest digits of all words, then the next."""
    if not compiled("pack", codes, words, len(words), digits_in(base), base, TILE):
        words[...] = 0
        for digit in codes.reshape(digits_in(base), len(words)):
            words *= np.uint64(base)
            words += digit.astype(np.uint64)


def unpack(words: NDArray[np.uint64], base: int) -> NDArray[np.float32]:
    """What `pack` was given."""
    codes = np.empty((digits_in(base), len(words)), np.float32)
    if not compiled("unpack", codes, words, len(words), len(codes), base, TILE, np.empty((2, TILE))):
        left, by = words, np.uint64(base)
        for digit in codes[::-1]:
            higher = left // by
            digit[...], left = left - higher * by, higher
    return codes.reshape(-1)
