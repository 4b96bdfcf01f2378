"""Find out whether the test samples of a data set are training samples, by comparing a bounded number of them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from hpcdist.data.dataset import Dataset

COMPARED_NUMBERS = 1 << 22  # in each set
COMPARED_SAMPLES = 25_000
RUNS = 128  # of consecutive samples, which represent a larger set
EVALUATION_EFFORT = 32  # an evaluation compares this many times as many training samples
LEAST_SHARED = 5  # samples
COINCIDENCE = 1e-4  # the chance below which even fewer shared samples count
TOLERATED_SHARE = 0.1  # public data sets have a few duplicates


def overlaps(
    data: Dataset,
    training: Dataset,
    split: str = "test",
    tolerated: float = TOLERATED_SHARE,
    effort: int = EVALUATION_EFFORT,
) -> bool:
    """Return whether more samples of `split` of `data` are training samples of `training` than chance explains.

    Large sets are compared at their beginning, because a split keeps the order of its source, and in random runs.

    Args:
        data: The data set that is scored.
        training: The data set that is learned.
        split: The part of `data` that is scored.
        tolerated: The share of its samples that may be training samples.
        effort: The factor by which more training samples than scored ones may be read.
    """
    size = math.prod(data.sample_shape) + math.prod(data.target_shape)
    count = min(COMPARED_SAMPLES, max(LEAST_SHARED, COMPARED_NUMBERS // size))
    trained, scored = training.header.sizes["train"], data.header.sizes[split]
    generator = np.random.default_rng(0)

    def exceeds(share: float, learned_runs: Sequence[slice], scored_runs: Sequence[slice]) -> bool:
        learned, repeats = np.unique(_hashes(training, "train", learned_runs), return_counts=True)
        tested = _hashes(data, split, scored_runs)
        chance = repeats[repeats > 1].sum() / repeats.sum()  # that a new sample is a repeat
        shared = len(np.intersect1d(learned, tested))
        is_most_of_few = 2 * shared > len(tested) and (chance + 1 / repeats.sum()) ** shared < COINCIDENCE
        return bool((shared >= LEAST_SHARED or is_most_of_few) and shared > (share + 3 * chance) * len(tested))

    is_costly = any(each.file.is_costly and not each.file.copy for each in (data, training))
    if is_costly or trained > effort * count or scored > count:
        is_found = exceeds(tolerated, [slice(count)], [slice(count)])
        if is_found or is_costly:
            return is_found
    # A part of the training set shows only that part of the shared samples, so it must suggest a majority.
    share = min(tolerated, effort * count / trained / 2)
    return exceeds(share, _runs(trained, effort * count, generator), _runs(scored, count, generator))


def _runs(size: int, count: int, generator: np.random.Generator) -> list[slice]:
    """Return about `count` of `size` rows, as one run at a random place in each of some equal parts."""
    parts = min(RUNS, size, count)
    length = math.ceil(count / parts)
    runs = []
    for start, stop in pairwise(size * part // parts for part in range(parts + 1)):
        first = start + int(generator.integers(max(0, stop - start - length) + 1))
        runs.append(slice(first, min(stop, first + length)))
    return runs


def _hashes(data: Dataset, split: str, runs: Sequence[slice]) -> NDArray[np.uint64]:
    x, y = (data.file.rows(split, name) for name in "xy")
    hashes = []
    for run in runs:
        columns = [values.real.reshape(len(values), -1) for values in data.conversion.apply(x[run], y[run])]
        rows = np.ascontiguousarray(np.hstack(columns, dtype=np.float32))
        hashes.append(np.fromiter(map(xxh3_64_intdigest, rows), np.uint64))
    return np.concatenate(hashes)
