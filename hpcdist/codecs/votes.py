"""Exact encoding of small integers, such as the vote counts of signSGD."""

from __future__ import annotations

import numpy as np

from hpcdist.codecs.codec import Codec, Floats, Message
from hpcdist.codecs.words import WORD, codes_for, digits_in, pack, unpack
from hpcdist.kernels.digits import Digits
from hpcdist.kernels.float_mode import in_default_mode


class Votes(Codec):
    """A codec for small integers, such as signSGD's vote counts. Values are rounded; larger ones become NaN.

    Args:
        most: Largest magnitude of any partial sum, such as the number of voting ranks.
    """

    def __init__(self, most: int) -> None:
        if not 1 <= most < 1 << 23:
            raise ValueError(f"the votes codec expected a magnitude from 1 to {(1 << 23) - 1}, got {most}")
        self.most, self.base = most, 2 * most + 2  # the highest code represents NaN
        self.digits = digits_in(self.base)

    def nbytes(self, count: int) -> int:
        """Return the encoded size of `count` values in bytes, padded to whole 64-bit words."""
        return -(-count // self.digits) * WORD

    @in_default_mode
    def encode(self, values: Floats, message: Message) -> None:
        """Round `values` and pack them into `message`."""
        words = message.view(np.uint64)
        if not isinstance(values, np.ndarray):
            Digits(values, words, self.base, self.digits).encode_votes()
            return
        codes = codes_for(len(values), words, self.base)
        whole = np.rint(values, out=codes[: len(values)])
        is_in_range = np.abs(whole) <= self.most
        whole += self.most
        whole[~is_in_range] = self.base - 1
        pack(codes, self.base, words)

    @in_default_mode
    def decode(self, message: Message, values: Floats) -> None:
        """Unpack the integers in `message` into `values`."""
        if not isinstance(values, np.ndarray):
            Digits(values, message.view(np.uint64), self.base, self.digits).decode_votes()
            return
        codes = unpack(message.view(np.uint64), self.base)[: len(values)]
        np.subtract(codes, self.most, out=values)
        values[codes == self.base - 1] = np.nan
