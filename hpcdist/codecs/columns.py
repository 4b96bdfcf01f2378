"""The quantizer of 1-bit SGD: one bit per value, and two means per column.

F. Seide et al., "1-Bit Stochastic Gradient Descent and its Application to Data-Parallel Distributed Training of Speech
DNNs", Interspeech 2014. Training arranges a gradient so that the values of each column are adjacent.

Compared with CNTK's code (model-labelled): a column belongs to an output unit here, and to an input in CNTK's dense
layers. Each hop quantizes again, with its own error feedback.

There is no code for zero, so an unused weight gets noise, which error feedback cancels. Adam amplifies that noise, so
it moves an embedding's unused rows.
"""

from __future__ import annotations

from functools import cached_property
from itertools import groupby

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs.codec import Codec, Floats, Message
from hpcdist.kernels.digits import ColumnBits
from hpcdist.kernels.float_mode import in_default_mode

COLUMNS = "columns"  # the family of its names, which only training uses


class Columns(Codec):
    """Each value becomes the mean of the positive values of its column, or of the others, truncated to bfloat16.

    Args:
        lengths: The number of values in each of the consecutive columns, at least 1.
    """

    def __init__(self, lengths: NDArray[np.int64]) -> None:
        self._lengths = lengths
        self._bounds = np.append(0, np.cumsum(lengths))

    @property
    def name(self) -> str:
        """The name for `codec_of`, such as "columns:784x128,10x1" for 128 columns of 784 values and one of 10."""
        runs = (f"{length}x{len([*same])}" for length, same in groupby(self._lengths.tolist()))
        return f"{COLUMNS}:{','.join(runs)}"

    @classmethod
    def parse(cls, argument: str) -> Columns:
        """Return the codec whose `name` has this text after the colon."""
        runs = np.array([run.split("x") for run in argument.split(",") if run], np.int64).reshape(-1, 2)
        return cls(np.repeat(*runs.T))

    def for_range(self, start: int, stop: int) -> Columns:
        """See `Codec.for_range`. A column that crosses `start` or `stop` is cut there."""
        inner = self._bounds[np.searchsorted(self._bounds, start, "right") : np.searchsorted(self._bounds, stop)]
        return Columns(np.diff(np.unique([start, *inner.tolist(), stop])))

    def nbytes(self, count: int) -> int:
        """Return the size of the means and the bits. It is even, so that the next message's means are aligned."""
        return 4 * len(self._lengths) + 2 * -(-count // 16)

    def _parts(self, message: Message) -> tuple[NDArray[np.uint16], Message]:
        """Return the lower and the upper mean of each column, [columns, 2], and the bits."""
        cut = 4 * len(self._lengths)
        return message[:cut].view(np.uint16).reshape(-1, 2), message[cut:]

    @cached_property
    def _on_gpu(self) -> ColumnBits:
        return ColumnBits(self._bounds)

    @in_default_mode
    def encode(self, values: Floats, message: Message) -> None:
        """Encode `values`. The sums have float64, so that the mean of equal values is that value."""
        means, bits = self._parts(message)
        if not isinstance(values, np.ndarray):
            self._on_gpu.encode(values, means, bits)
            return
        is_positive = values > 0
        packed = np.packbits(is_positive, bitorder="little")
        bits[: len(packed)] = packed
        bits[len(packed) :] = 0
        starts = self._bounds[:-1]
        positives = np.add.reduceat(is_positive, starts, dtype=np.int32)
        with np.errstate(all="ignore"):
            for place, (side, counts) in enumerate([(np.minimum, self._lengths - positives), (np.maximum, positives)]):
                sums = np.add.reduceat(side(values, 0), starts, dtype=np.float64) + 0.0  # not -0
                means[:, place] = (sums / np.maximum(counts, 1)).astype(np.float32).view(np.uint32) >> 16
        means[:, 1] = np.maximum(means[:, 1], positives > 0)  # a decoded value must stay positive

    def decode(self, message: Message, values: Floats) -> None:
        """Decode each value as one of the two means of its column."""
        means, bits = self._parts(message)
        if not isinstance(values, np.ndarray):
            self._on_gpu.decode(means, bits, values)
            return
        lower, upper = means.T.astype(np.uint32) << 16
        changes = np.repeat(lower ^ upper, self._lengths)
        changes *= np.unpackbits(bits, count=len(values), bitorder="little")  # much faster than a selection
        np.bitwise_xor(np.repeat(lower, self._lengths), changes, out=values.view(np.uint32))
