"""A data set that a function of the user returns: anything with `len` and indexing, such as PyTorch's data sets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

from hpcdist.data.dataset import SPLITS, DataError, Dataset, Samples
from hpcdist.device.host_arrays import as_numpy
from hpcdist.util.user_code import call_seeded, seed_generators

TEST_FRACTION = 0.1  # of a data set that has no test set
DIGESTED = 16  # samples per split that identify the data set
LABELS = "labels"  # the key of the targets in a sample that is a dict, as in Transformers


class CodeDataset(Dataset):
    """The data of `--data FILE.py:FUNCTION`. Every rank calls the function, and reads only the samples that it needs.

    The function returns (train, test), a dict with those keys, or one data set, of which a tenth is held out. A sample
    is (x, y), x alone, or a dict of arrays. A batch of dicts is a structured array, and one without targets has y of
    shape [n, 0].

    Args:
        name: FILE.py:FUNCTION.
        seed: Makes the function and random augmentations reproducible.

    Raises:
        ValueError: The function fails, or its result is not a data set.
    """

    def __init__(self, name: str, seed: int) -> None:
        self.path, self._seed, self.notes = Path(name), seed, []
        self.block = self.window = 1
        self.scaling, self.names, self.columns, self.standardised = None, [], [], False
        self._splits = self._split(call_seeded(name, 0))
        self.sizes = {split: len(indices) for split, (_, indices) in self._splits.items()}
        if empty := [split for split in SPLITS if not self.sizes[split]]:
            raise self._wrong(f"the {empty[0]} set has no samples")
        self._like = tuple(each[:0] for each in _stacked([self._sample("train", 0)]))
        self.sample_shape = self._like[0].shape[1:]
        self.form = f"{self.sizes}, {[(each.dtype, each.shape[1:]) for each in self._like]}"
        digest = xxhash.xxh64(self.form.encode())
        for split, size in self.sizes.items():
            for values in self.read(split, np.unique(np.linspace(0, size - 1, DIGESTED).astype(int))):
                digest.update(values.tobytes())
        self.digest = digest.hexdigest()

    def _split(self, result: Any) -> dict[str, tuple[Any, Sequence[int]]]:
        if isinstance(result, Mapping) and "train" in result:
            result = result["train"], result.get("test", result.get("validation"))
            result = result[0] if result[1] is None else result
        parts = result if isinstance(result, tuple) and len(result) == 2 else [result]
        if not all(hasattr(each, "__len__") and hasattr(each, "__getitem__") for each in parts):
            raise self._wrong(
                f"the function must return (train, test) or one data set with len() and indexing, got {result!r:.80}"
            )
        if len(parts) == 2:
            return {split: (each, range(len(each))) for split, each in zip(SPLITS, parts, strict=True)}
        order = np.random.default_rng(0).permutation(len(result)).tolist()
        held_out = max(1, round(TEST_FRACTION * len(order)))
        self.notes.append(f"{self.path} has no test set, so {held_out} of its {len(order)} samples are held out")
        return {"train": (result, order[held_out:]), "test": (result, order[:held_out])}

    def _sample(self, split: str, index: int) -> tuple[NDArray, NDArray]:
        source, indices = self._splits[split]
        sample = source[indices[index]]
        if isinstance(sample, Mapping):
            fields = {LABELS if key == "label" else key: _array(each) for key, each in sample.items()}
            fields = {key: each for key, each in fields.items() if each.dtype.kind in "biuf"}  # drops the raw text
            x = np.array(tuple(fields.values()), [(key, each.dtype, each.shape) for key, each in fields.items()])
            return x, fields.get(LABELS, np.empty(0, np.int64))
        is_pair = isinstance(sample, tuple) or (isinstance(sample, list) and np.ndim(sample[0]) > 0)
        parts = [_array(each) for each in (sample if is_pair else [sample])]
        if len(parts) > 2 or any(each.dtype.kind not in "biuf" for each in parts):
            raise self._wrong(
                f"sample {index} of the {split} set must be numbers in the form (x, y), x or a dict, got {sample!r:.80}"
            )
        return parts[0], parts[1] if len(parts) == 2 else np.empty(0, np.int64)

    def read(self, split: str, indices: np.ndarray) -> Samples:
        """Return the samples at `indices` and their targets. Augmentations depend only on the seed and `indices`.

        Raises:
            DataError: A sample's shape differs from that of the first training sample.
        """
        seed_generators(self._seed, indices.tobytes())
        samples = [self._sample(split, index) for index in indices.tolist()]
        for index, sample in zip(indices, samples, strict=True):
            for own, like in zip(sample, self._like, strict=True):
                if own.shape != like.shape[1:] or (own.dtype != like.dtype and like.dtype.names):
                    raise self._wrong(
                        f"sample {index} of the {split} set has {own.dtype}{list(own.shape)} where the first has "
                        f"{like.dtype}{list(like.shape[1:])}; pad or crop all samples to one shape"
                    )
        return _stacked(samples) if samples else (self._like[0], self._like[1])

    @cached_property
    def classes(self) -> int:  # type: ignore[override]
        """The number of classes. Unless the data set has the attribute `classes`, this reads all samples."""
        if stated := getattr(self._splits["train"][0], "classes", None):
            return stated if isinstance(stated, int) else len(stated)
        return 1 + max(int(self.labels(split).max()) for split in SPLITS)

    def labels(self, split: str) -> np.ndarray:
        """Return all labels of `split`, shape [n]. Raise DataError if the targets are not class numbers."""
        if (like := self._like[1]).ndim != 1 or like.dtype.kind not in "iu":
            raise DataError(f"the model needs class labels, but the targets of {self.path} are not single integers")
        return np.array([self._sample(split, index)[1] for index in range(self.sizes[split])])

    @property
    def nbytes(self) -> None:
        """None, because the samples are computed: they are neither cached nor read by a second thread."""
        return None

    def close(self) -> None:
        """Do nothing, because hpcdist has opened no file."""


def _array(value: Any) -> NDArray:
    return np.asarray(as_numpy(value) if hasattr(value, "detach") else value)


def _stacked(samples: Sequence[tuple[NDArray, NDArray]]) -> Samples:
    x, y = map(np.stack, zip(*samples, strict=True))
    return x, y
