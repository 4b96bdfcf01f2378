"""CUDA kernels of the codecs that pack one small integer per value into 64-bit words.

The references are the host codecs in `hpcdist.codecs`, and the messages have the same bits. The exception is stochastic
rounding, which draws from another generator.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, Device, blocks_for

WARP = 32


class Digits:
    """Launches the kernels that encode one array into a message, or decode it.

    Args:
        values: float32 device array.
        words: uint64 device array, the part of the message with the packed digits.
        base: The number of different codes.
        digits: Codes per word.
        on: Device that holds the arrays and runs the kernels.
    """

    def __init__(self, values: Any, words: Any, base: int, digits: int, on: Device = CUDA) -> None:
        self._on, self._count, self._threads = on, values.size, words.size
        self._values, self._words = self._address(values), self._address(words)
        self._most = np.int32(base // 2)
        self._packing = np.array([values.size, words.size, digits, base], np.int64).view("V32")

    def _address(self, array: Any) -> np.uint64:
        return np.uint64(self._on.address("an array of the codec", array))

    def _launch(self, kernel: str, threads: int, *arguments: Any) -> None:
        if self._count:
            self._on.launch("digits", kernel, blocks_for(threads), arguments)

    def _pack(self, codes: str, *more: Any) -> None:
        self._launch(f"pack_{codes}", self._threads, self._words, self._values, self._packing, *more)

    def _unpack(self, codes: str, *more: Any) -> None:
        self._launch(f"unpack_{codes}", self._threads, self._values, self._words, self._packing, *more)

    def encode_levels(self, scales: Any, block: int, shift: int, seed: int) -> None:
        """Write each block's scale, without its `shift` low bits, and each value's level. Seed 0 rounds to nearest."""
        at, dropped = self._address(scales), np.int32(shift)
        self._launch("level_scales", WARP * scales.size, at, self._values, self._count, block, self._most, dropped)
        self._pack("levels", at, block, dropped, np.uint64(seed))

    def decode_levels(self, scales: Any, block: int, shift: int) -> None:
        """Write each level times the scale of its block."""
        self._unpack("levels", self._address(scales), block, np.int32(shift))

    def encode_signs(self, means: Any, block: int) -> None:
        """Write the means of each block's positive and negative values, and each value's sign."""
        self._launch("sign_means", means.size, self._address(means), self._values, self._count, block)
        self._pack("signs")

    def decode_signs(self, means: Any, block: int) -> None:
        """Write zero or one of the two means of its block for each value."""
        self._unpack("signs", self._address(means), block)

    def encode_votes(self) -> None:
        """Write the values as rounded integers."""
        self._pack("votes")

    def decode_votes(self) -> None:
        """Write the integers as floats."""
        self._unpack("votes")


class ColumnBits:
    """Launches the kernels of `hpcdist.codecs.columns`.

    Args:
        bounds: Host array with the offset of each column, and then the number of values.
        on: Device that holds the other arrays and runs the kernels.
    """

    def __init__(self, bounds: NDArray[np.int64], on: Device = CUDA) -> None:
        self._on = on
        self._columns = len(bounds) - 1
        self._bounds = on.put(bounds)

    def _launch(self, kernel: str, threads: int, *arguments: Any) -> None:
        if self._columns:
            words = [
                each if isinstance(each, int) else np.uint64(self._on.address("an array of the codec", each))
                for each in arguments
            ]
            self._on.launch("digits", kernel, blocks_for(threads), words)

    def encode(self, values: Any, means: Any, bits: Any) -> None:
        """Write the two means of each column, and whether each value is positive."""
        self._launch("column_means", WARP * self._columns, means, values, self._bounds, self._columns)
        self._launch("pack_bits", bits.size, bits, bits.size, values, values.size)

    def decode(self, means: Any, bits: Any, values: Any) -> None:
        """Write one of the two means of its column for each value."""
        self._launch("unpack_bits", WARP * self._columns, values, bits, means, self._bounds, self._columns)
