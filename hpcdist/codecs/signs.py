"""One sign for each number, and two means for each block.

F. Seide et al., "1-Bit Stochastic Gradient Descent and its Application to Data-Parallel Distributed Training of Speech
DNNs", Interspeech 2014; a block stands for a column there. Besides, zeros stay zeros, for which a number takes 1.6
bits: parameters that are never used, such as rows of an embedding, must not move.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs.codec import Codec, Floats, Message
from hpcdist.codecs.words import WORD, codes_for, compiled, digits_in, pack, rows_of, unpack

WORDS = 3  # of a block
BLOCK = WORDS * digits_in(3)  # numbers


class OneBit(Codec):
    """Each number becomes the mean of those of its sign in its block."""

    def nbytes(self, count: int) -> int:
        """Signs, and two float32."""
        return -(-count // BLOCK) * (WORDS * WORD + 8)

    def _parts(self, message: Message) -> tuple[NDArray[np.uint64], Floats]:
        blocks = len(message) // (WORDS * WORD + 8)
        cut = blocks * WORDS * WORD
        return message[:cut].view(np.uint64), message[cut:].view(np.float32).reshape(blocks, 2)

    def encode(self, values: Floats, message: Message) -> None:
        """Sums are float64, in which the mean of equal numbers is that number. A NaN makes a mean one."""
        words, means = self._parts(message)
        codes = codes_for(len(values), words, 3)
        if not compiled("to_signs", values, len(values), BLOCK, means, codes):
            rows = rows_of(values, BLOCK)
            signs = rows > 0, rows < 0
            codes[...] = (signs[0] + 2 * signs[1].view(np.uint8)).reshape(-1)
            with np.errstate(all="ignore"):
                for place, chosen in enumerate(signs):
                    sums = np.cumsum(rows * chosen, axis=1, dtype=np.float64)[:, -1] + 0.0  # in order, and not -0
                    means[:, place] = sums / np.maximum(1, chosen.sum(axis=1))
        pack(codes, 3, words)

    def decode(self, message: Message, values: Floats) -> None:
        """Zero, or one of two means."""
        words, means = self._parts(message)
        codes = unpack(words, 3).reshape(len(means), BLOCK)
        if not compiled("from_signs", values, len(values), BLOCK, means, codes):
            positive, negative = means.T[:, :, np.newaxis]
            with np.errstate(invalid="ignore"):
                rows = (codes == 1) * positive + (codes == 2) * negative
            values[...] = rows.reshape(-1)[: len(values)]
