"""A server's copy of the model's buffers, such as BatchNorm statistics. They are sent with the first partition."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcdist.train.asynchrony.messages import Buffers


def changed(buffers: Buffers, before: Buffers) -> Buffers:
    """Return those of `buffers` that differ from `before`."""
    return {name: values for name, values in buffers.items() if values.tobytes() != before[name].tobytes()}


class MergedBuffers:
    """Averages the workers' buffers. No optimizer or codec sees them, because either could make a variance negative.

    Args:
        initial: The buffers of a new model, which every worker has.
        stored: Those of a checkpoint.

    Attributes:
        values: The buffers that have left their initial values. A merge replaces them, so a message needs no copy.
    """

    def __init__(self, initial: Buffers, stored: Buffers) -> None:
        self._initial = initial
        self.values = changed(stored, initial)

    def merge(self, updates: Sequence[tuple[Buffers, float]]) -> None:
        """Move each buffer towards the workers' values, given with their weights, whose sum is at most 1."""
        merged = {}
        for name, old in (self._initial | self.values).items():
            if sent := [(buffers[name], weight) for buffers, weight in updates if name in buffers]:
                merged[name] = _moved(old, sent)
        self.values = self.values | merged


def _moved(old: np.ndarray, sent: Sequence[tuple[np.ndarray, float]]) -> np.ndarray:
    """Return the weighted mean. Counters, flags and infinite bounds have none, and get the first worker's values."""
    first, _ = sent[0]
    if old.dtype.kind not in "fc":
        return first
    wide = old.astype(np.promote_types(old.dtype, np.float64))
    with np.errstate(invalid="ignore"):
        mean = wide + sum((values - wide) * weight for values, weight in sent)
    return np.where(np.isfinite(mean), mean, first).astype(old.dtype)
