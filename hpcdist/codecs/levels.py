"""Numbers in steps: one scale for each block, and a small integer for each number.

D. Alistarh et al., "QSGD", NeurIPS 2017, with the largest number of a block in place of its norm; W. Wen et al.,
"TernGrad", NeurIPS 2017, which has one step; T. Dettmers et al., "8-bit Optimizers via Block-wise Quantization", ICLR
2022. A scale has so few significant bits that its multiples are exact, and so many that the largest number of a block
is the last of them: what was decoded once is encoded as it was.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs.codec import Codec, Floats, Message
from hpcdist.codecs.words import WORD, codes_for, compiled, digits_in, pack, rows_of, unpack


class Levels(Codec):
    """Integers around 0, packed as digits of 64-bit words.

    Args:
        base: How many integers: from -base // 2 on, which the largest number of a block becomes, whatever its sign.
        block: Numbers with one scale.
        random: Whether numbers are rounded up or down by chance, so that they are right in the mean.
    """

    def __init__(self, base: int, block: int, random: bool = False) -> None:
        if not 3 <= base <= 256 or block < 1:
            raise ValueError(f"from 3 to 256 levels, in blocks of 1 or more, not {base} and {block}")
        if random and not base % 2:
            raise ValueError(f"an odd number of levels, as many on each side of 0, not {base}")
        self.base, self.most, self.feedback = base, base // 2, not random
        self.digits = digits_in(base)  # of a word
        self.block = math.ceil(block / self.digits) * self.digits
        self.scale = np.dtype(np.uint16 if base <= 128 else np.uint32)  # as many bits as a scale needs
        self._shift = 16 if base <= 128 else 8  # bits that it has less than a float32
        self._random = np.random.default_rng(0) if random else None

    def begin(self, *seed: int) -> None:
        """See `Codec`."""
        if self._random:
            self._random = np.random.default_rng(seed)

    @property
    def _words(self) -> int:
        """Of a block."""
        return self.block // self.digits

    def nbytes(self, count: int) -> int:
        """Whole blocks, and whole words."""
        nbytes = -(-count // self.block) * (self._words * WORD + self.scale.itemsize)
        return -(-nbytes // WORD) * WORD

    def _parts(self, message: Message) -> tuple[NDArray[np.uint64], NDArray]:
        """The words, and the scales behind them."""
        blocks = len(message) // (self._words * WORD + self.scale.itemsize)
        cut = blocks * self._words * WORD
        return message[:cut].view(np.uint64), message[cut : cut + blocks * self.scale.itemsize].view(self.scale)

    def encode(self, values: Floats, message: Message) -> None:
        """A block that holds an infinity or NaN becomes NaN, so that the trouble is seen by all."""
        words, scales = self._parts(message)
        count, codes = len(values), codes_for(len(values), words, self.base)
        with np.errstate(all="ignore"):
            scales[...] = self._narrow(self._largest(values) / np.float32(-self.most))
            steps, drawn = self._wide(scales), self._drawn(count)
            chance = 0 if drawn is None else drawn
            if not compiled("to_levels", values, count, self.block, steps, codes, self.base, chance):
                codes[:count] = self._codes(values, steps, drawn)
        pack(codes, self.base, words)

    def decode(self, message: Message, values: Floats) -> None:
        """Integers times scales."""
        words, scales = self._parts(message)
        steps, codes = self._wide(scales), unpack(words, self.base)
        if not compiled("from_levels", values, len(values), self.block, steps, codes, self.base):
            rows = (codes.reshape(-1, self.block) - self.most) * steps + np.float32(0)  # and not -0
            values[...] = rows.reshape(-1)[: len(values)]

    def _largest(self, values: Floats) -> Floats:
        """The number of the largest magnitude in each block; NaN is the largest, and -x comes before x."""
        found = np.empty(-(-len(values) // self.block), np.float32)
        if compiled("largest", values, len(values), self.block, found):
            return found
        rows = rows_of(values, self.block).view(np.uint32)
        most = (rows << 1 | rows >> 31).max(axis=1)  # the sign as the lowest bit
        return (most >> 1 | most << 31).view(np.float32)

    def _drawn(self, count: int) -> NDArray[np.uint16] | None:
        """Random numbers to round by, if any; four come of each draw, which would else take most of the time."""
        return self._random.bit_generator.random_raw(-(-count // 4)).view(np.uint16)[:count] if self._random else None

    def _codes(self, values: Floats, steps: Floats, drawn: NDArray[np.uint16] | None) -> Floats:
        """Each number as a multiple of its block's step, counted from the lowest."""
        exact = (rows_of(values, self.block) / np.where(steps != 0, steps, np.inf)).reshape(-1)[: len(values)]
        near = np.rint(exact)
        if drawn is not None:
            last = exact < (2.0**-7 - 1) * self.most  # of which the next scale is made
            near = np.where((exact == near) | last, near, np.floor(exact + drawn * np.float32(2.0**-16)))
        return np.fmin(np.fmax(near + self.most, 0), self.base - 1)

    def _narrow(self, numbers: Floats) -> NDArray:
        """The upper bits of numbers, rounded."""
        bits = numbers.view(np.uint32).astype(np.uint64) + (1 << (self._shift - 1))
        return np.where(np.isfinite(numbers), bits >> self._shift, 0x7FC00000 >> self._shift).astype(self.scale)

    def _wide(self, scales: NDArray) -> Floats:
        """As float32, one for each row."""
        return (scales.astype(np.uint32) << self._shift).view(np.float32)[:, np.newaxis]
