"""Encoding of float32 vectors, with optional compression, for messages between workers and servers."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs import CODECS, codec_of

Floats = NDArray[np.float32]


class Wire:
    """Encoder and decoder for float32 vectors of a fixed length.

    Args:
        codec: Name of the compression codec, or "" to send values uncompressed.
        count: Number of elements in each vector.
        seed: Seed for codecs that use stochastic rounding.
    """

    def __init__(self, codec: str, count: int, *seed: int) -> None:
        self._codec, self._count = codec_of(codec) if codec else None, count
        if self._codec:
            self._codec.begin(*seed)

    @property
    def exact(self) -> bool:
        """Whether values are sent uncompressed and therefore arrive unchanged."""
        return self._codec is None

    def pack(self, values: Floats) -> NDArray[Any]:
        """Encode values into a new message. The caller may modify `values` as soon as this returns."""
        if not self._codec:
            return values.copy()
        message = np.empty(self._codec.nbytes(self._count), np.uint8)
        self._codec.encode(values, message)
        return message

    def unpack(self, message: NDArray[Any]) -> Floats:
        """Decode a message into float32 values. Without a codec, return the message itself."""
        if not self._codec:
            return message
        values = np.empty(self._count, np.float32)
        self._codec.decode(message, values)
        return values


def has_error_feedback(codec: str) -> bool:
    """Return whether `codec` names a known codec that supports error feedback."""
    return codec.partition(":")[0] in CODECS and codec_of(codec).feedback
