"""The intermediate form of a data set during import to HDF5: samples read in blocks, labels, and notes for the user."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.data.dataset import DataError

ALL = "all"  # name of the only part of a source that is not yet split
BLOCK = 8 << 20  # bytes of samples that are in memory at a time


@dataclass(frozen=True)
class Stream:
    """An array that is never in memory as a whole. Each call of `blocks` yields all its rows, a few at a time."""

    shape: tuple[int, ...]
    dtype: np.dtype
    blocks: Callable[[], Iterator[NDArray]]


@dataclass(frozen=True)
class Source:
    """The samples and labels that were read from a user's file, before they are written to HDF5.

    Attributes:
        parts: Samples [n, ...] and labels [n] (integers from 0), keyed by "train" and "test". The only key is "all" if
            no test set has been split off yet.
        names: The original label of each class; empty if the labels were 0, 1, 2, ... already.
        notes: What the import decided and what the user should check, one sentence each.
        columns: The name of each feature, if the file is a table with a header.
        standardised: Whether the import has scaled the features with the statistics of this file.
    """

    parts: dict[str, tuple[NDArray | Stream, NDArray]]
    names: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    columns: list[str] = field(default_factory=list)
    standardised: bool = False


def rows_per_block(shape: tuple[int, ...], dtype: Any) -> int:
    """Return how many rows of an array fit into `BLOCK` bytes, the amount that is imported at a time; at least 1."""
    return max(1, BLOCK // max(1, math.prod(shape[1:]) * np.dtype(dtype).itemsize))


def blocks_of(x: NDArray | Stream) -> Iterator[NDArray]:
    """Yield the rows of an array or a `Stream` a few at a time, to bound memory use."""
    if isinstance(x, Stream):
        return x.blocks()
    rows = rows_per_block(x.shape, x.dtype)
    return (x[first : first + rows] for first in range(0, len(x), rows))


def split(source: Source, path: Path, test: float, seed: int) -> Source:
    """Split imported samples at random into a training and a test set. Return `source` unchanged if it has both.

    Args:
        source: The samples and labels that were read from a file.
        path: That file, for error messages.
        test: Fraction of the samples that form the test set.
        seed: Seed of the random choice.

    Raises:
        DataError: The training or the test set would be empty.
    """
    if ALL not in source.parts:
        return source
    x, y = source.parts[ALL]
    count = round(test * len(y))
    if not 0 < count < len(y):
        raise DataError(
            f"{path}: a test fraction of {test:g} of {len(y)} samples leaves the training or the test set empty; "
            "use more samples or another --test"
        )
    tested = np.zeros(len(y), bool)
    tested[np.random.default_rng(seed).permutation(len(y))[:count]] = True
    parts = {name: (_selected(x, chosen), y[chosen]) for name, chosen in (("train", ~tested), ("test", tested))}
    return replace(source, parts=dict(parts))


def _selected(x: NDArray | Stream, chosen: NDArray[np.bool_]) -> Stream:
    def blocks() -> Iterator[NDArray]:
        first = 0
        for block in blocks_of(x):
            yield block[chosen[first : first + len(block)]]
            first += len(block)

    return Stream((int(chosen.sum()), *x.shape[1:]), x.dtype, blocks)


def standardised(source: Source) -> Source:
    """Scale every feature to mean 0 and variance 1 over the training set. A constant feature becomes 0."""
    x, y = source.parts["train"]
    mean = sum(block.sum(0, np.float64) for block in blocks_of(x)) / len(y)
    spread = np.sqrt(sum(np.square(block - mean).sum(0) for block in blocks_of(x)) / len(y))
    scale = np.divide(1, spread, out=np.zeros_like(spread), where=spread > 0)

    def scaled(x: NDArray | Stream) -> Stream:
        return Stream(
            x.shape, np.dtype(np.float32), lambda: (((each - mean) * scale).astype(np.float32) for each in blocks_of(x))
        )

    return replace(source, parts={name: (scaled(x), y) for name, (x, y) in source.parts.items()}, standardised=True)
