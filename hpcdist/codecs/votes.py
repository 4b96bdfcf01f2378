"""Small whole numbers, exactly: votes, and how many there are of each sign."""

from __future__ import annotations

import numpy as np

from hpcdist.codecs.codec import Codec, Floats, Message
from hpcdist.codecs.words import WORD, codes_for, digits_in, pack, unpack


class Votes(Codec):
    """Each number is rounded and sent as it is, up to a size; infinities and NaN become NaN.

    Args:
        most: The largest magnitude, such as the number of ranks that vote.
    """

    def __init__(self, most: int) -> None:
        if not 1 <= most < 1 << 23:
            raise ValueError(f"a largest number from 1 to {(1 << 23) - 1}, not {most}")
        self.most, self.base = most, 2 * most + 2  # the last digit stands for NaN
        self.digits = digits_in(self.base)

    def nbytes(self, count: int) -> int:
        """Whole words."""
        return -(-count // self.digits) * WORD

    def encode(self, values: Floats, message: Message) -> None:
        """Larger numbers become the largest."""
        words = message.view(np.uint64)
        codes = codes_for(len(values), words, self.base)
        whole = np.rint(values, out=codes[: len(values)])
        np.clip(whole, -self.most, self.most, out=whole)
        whole += self.most
        whole[~np.isfinite(values)] = self.base - 1
        pack(codes, self.base, words)

    def decode(self, message: Message, values: Floats) -> None:
        """The same numbers."""
        codes = unpack(message.view(np.uint64), self.base)[: len(values)]
        np.subtract(codes, self.most, out=values)
        values[codes == self.base - 1] = np.nan
