"""Find out whether the test samples of one data set are the training samples of another."""

from __future__ import annotations

import math
from collections import Counter

import numpy as np
from xxhash import xxh3_64_intdigest

from hpcdist.data.dataset import Dataset

COMPARED_NUMBERS = 1 << 23  # in each set
COMPARED_SAMPLES = 100_000
LEAST_SHARED = 5  # samples
TOLERATED_SHARE = 0.1  # public data sets have a few duplicates


def overlaps(data: Dataset, training: Dataset) -> bool:
    """Return whether far more test samples of `data` are training samples of `training` than chance explains.

    Only the first samples are compared, because a split keeps the order of its source.
    """
    learned = Counter(_hashes(training, "train"))
    tested = _hashes(data, "test")
    chance = sum(count for count in learned.values() if count > 1) / learned.total()  # that a new sample is a repeat
    shared = len(learned.keys() & tested)
    return shared >= LEAST_SHARED and shared > (TOLERATED_SHARE + 3 * chance) * len(tested)


def _hashes(data: Dataset, split: str) -> list[int]:
    size = math.prod(data.sample_shape) + math.prod(data.target_shape)
    count = min(data.sizes[split], COMPARED_SAMPLES, max(LEAST_SHARED, COMPARED_NUMBERS // size))
    rows = np.hstack([values.reshape(count, -1) for values in data.read(split, np.arange(count))])
    return [*map(xxh3_64_intdigest, np.ascontiguousarray(rows.real, np.float32))]
