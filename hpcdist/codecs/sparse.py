"""The largest numbers of a message, with their places; the others stay for a later one.

A. Aji, K. Heafield, "Sparse Communication for Distributed Gradient Descent", EMNLP 2017. Sums of what ranks have chosen
are chosen from anew at each hop, so that messages do not grow with the number of ranks.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs.codec import Codec, Floats, Message

ENTRY = 8  # bytes: an int32 and a float32
LEAST = 32  # entries of a message, which takes as long with fewer
SAMPLE = 1 << 12  # numbers that tell about where the largest begin


class TopK(Codec):
    """Keep a part of the numbers, those with the largest magnitudes.

    Args:
        part: Above 0, up to 1.
    """

    def __init__(self, part: float) -> None:
        if not 0 < part <= 1:
            raise ValueError(f"topk keeps a part of all numbers, above 0 and up to 1, not {part}")
        self.part = part

    def _kept(self, count: int) -> int:
        return min(count, max(LEAST, math.ceil(self.part * count)))

    def nbytes(self, count: int) -> int:
        """As many entries, whatever the numbers are."""
        return ENTRY * self._kept(count)

    def encode(self, values: Floats, message: Message) -> None:
        """Of equal numbers any. One that is no number counts as the largest, so that the trouble is seen."""
        kept = len(message) // ENTRY
        places = largest(np.abs(values), kept)
        message[: kept * 4].view(np.int32)[...] = places
        message[kept * 4 :].view(np.float32)[...] = values[places]

    def decode(self, message: Message, values: Floats) -> None:
        """Zeros elsewhere."""
        kept = len(message) // ENTRY
        values[...] = 0
        values[message[: kept * 4].view(np.int32)] = message[kept * 4 :].view(np.float32)


def largest(sizes: Floats, count: int) -> NDArray[np.intp]:
    """Places of the `count` largest numbers, of which NaN are the largest.

    All are compared with one of a sample that somewhat more will reach, and only those that do with each other.
    """
    if 16 * count < len(sizes) > 4 * SAMPLE:
        sample = sizes[:: len(sizes) // SAMPLE]
        wanted = min(len(sample), 8 + 2 * count * len(sample) // len(sizes))
        reaching = np.flatnonzero(~(sizes < np.partition(sample, -wanted)[-wanted]))
        if len(reaching) >= count:
            return reaching[np.argpartition(sizes[reaching], -count)[-count:]]
    return np.argpartition(sizes, -count)[-count:] if count < len(sizes) else np.arange(count)
