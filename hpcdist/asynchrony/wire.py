"""Numbers on their way between workers and servers, as they are or in fewer bytes."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs import CODECS, codec_of

Floats = NDArray[np.float32]


class Wire:
    """What writes so many numbers to a message.

    Args:
        codec: Its name; nothing to send numbers as they are.
        count: Of the numbers.
        seed: Of codecs that round by chance.
    """

    def __init__(self, codec: str, count: int, *seed: int) -> None:
        self._codec, self._count = codec_of(codec) if codec else None, count
        if self._codec:
            self._codec.begin(*seed)

    @property
    def exact(self) -> bool:
        """Whether numbers arrive as they were."""
        return self._codec is None

    def pack(self, values: Floats) -> NDArray[Any]:
        """The message for some values, which are the caller's again at once."""
        if not self._codec:
            return values.copy()
        message = np.empty(self._codec.nbytes(self._count), np.uint8)
        self._codec.encode(values, message)
        return message

    def unpack(self, message: NDArray[Any]) -> Floats:
        """What a message says."""
        if not self._codec:
            return message
        values = np.empty(self._count, np.float32)
        self._codec.decode(message, values)
        return values


def makes_up(codec: str) -> bool:
    """Whether there is a codec of this name whose later messages can make up for what earlier ones lost."""
    return codec.partition(":")[0] in CODECS and codec_of(codec).feedback
