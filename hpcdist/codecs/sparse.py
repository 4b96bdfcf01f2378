"""Top-k sparsification: send the values of largest magnitude with their indices; error feedback keeps the rest.

A. Aji, K. Heafield, "Sparse Communication for Distributed Gradient Descent", EMNLP 2017. The top k are selected again
from the partial sum at each hop, so message size does not grow with the number of ranks.

Compared with the authors' code (model-labelled): this selects exactly k values of each message, where the source has
one sampled threshold.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs.codec import Codec, Floats, Message
from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.kernels.sparse import scatter_add, select

ENTRY = 8  # bytes per entry: an int32 index and a float32 value
MIN_ENTRIES = 32  # minimum entries per message; a shorter message would not be faster
SAMPLE = 1 << 12  # sample size for estimating the selection threshold


class TopK(Codec):
    """Keep the values of largest magnitude and replace the others with zero.

    Args:
        part: Fraction of values to keep, in (0, 1]. At least 32 values are kept.
    """

    def __init__(self, part: float) -> None:
        if not 0 < part <= 1:
            raise ValueError(f"the topk fraction must be above 0 and at most 1, got {part}")
        self.part = part

    @in_default_mode
    def _kept(self, count: int) -> int:
        return min(count, max(MIN_ENTRIES, math.ceil(self.part * count)))

    def nbytes(self, count: int) -> int:
        """Return the encoded size of `count` values in bytes: an index and a value for each kept entry."""
        return ENTRY * self._kept(count)

    @in_default_mode
    def encode(self, values: Floats, message: Message) -> None:
        """Write the values of largest magnitude, and their indices, into `message`. Ties are broken arbitrarily.

        NaN counts as largest, so it is always sent and all ranks can detect it.
        """
        kept = len(message) // ENTRY
        if not isinstance(values, np.ndarray):
            message.fill(0xFF)  # the kernels select no zeros, and decoding skips the index -1 of an unused entry
            if kept:
                select(*_entries(message), values)
            return
        indices, sent = _entries(message)
        indices[...] = largest(np.abs(values), kept)
        sent[...] = values[indices]

    def decode(self, message: Message, values: Floats) -> None:
        """Write the (index, value) entries of `message` into `values`, and set all other elements to zero."""
        indices, sent = _entries(message)
        values[...] = 0
        if isinstance(values, np.ndarray):
            values[indices] = sent
        else:
            scatter_add(values, indices, sent, np.empty_like(indices, shape=1))


def _entries(message: Message) -> tuple[NDArray[np.int32], Floats]:
    """Return views of the indices and the values in a message."""
    return message[: len(message) // 2].view(np.int32), message[len(message) // 2 :].view(np.float32)


def largest(sizes: Floats, count: int) -> NDArray[np.intp]:
    """Return the indices of the `count` largest values in `sizes`. NaN counts as largest.

    For large inputs, a threshold estimated from a sample narrows the candidates before the exact selection.
    """
    if 16 * count < len(sizes) > 4 * SAMPLE:
        sample = sizes[:: len(sizes) // SAMPLE]
        wanted = min(len(sample), 8 + 2 * count * len(sample) // len(sizes))
        threshold = np.partition(sample, -wanted)[-wanted]
        is_candidate = ~(sizes < threshold) if threshold else sizes != 0  # a selection among many zeros is slow
        if not threshold:
            is_candidate[:count] = True
        candidates = np.flatnonzero(is_candidate)
        if len(candidates) >= count:
            return candidates[np.argpartition(sizes[candidates], -count)[-count:]]
    return np.argpartition(sizes, -count)[-count:] if count < len(sizes) else np.arange(count)
