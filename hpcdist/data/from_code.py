"""A data set that a function of the user returns: anything with `len` and indexing, such as PyTorch's data sets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import xxhash

from hpcdist.data.collating import Collated, arrays_in, from_collated, stacked
from hpcdist.data.dataset import SPLITS, DataError, Dataset, Samples
from hpcdist.util.user_code import call_seeded, describe_failure, load_seeded, names_code, seed_generators

TEST_FRACTION = 0.1  # of a data set that has no test set
DIGESTED = 16  # samples per split that identify the data set
VALIDATION_KEYS = ("validation", "val", "valid", "dev")


class CodeDataset(Dataset):
    """The data of `--data FILE.py:FUNCTION`. Every rank calls the function, and reads only the samples that it needs.

    The function returns (train, test), (train, validation, test), a dict with those keys, or one data set, of which a
    tenth is held out for testing. `hpcdist.data.collating` describes the samples and batches.

    Args:
        name: FILE.py:FUNCTION.
        seed: Makes random augmentations reproducible.
        collate: "" to stack the samples, "pad", or the FILE.py:FUNCTION that builds a batch from a list of samples.

    Raises:
        ValueError: The function fails, or its result is not a data set.
    """

    def __init__(self, name: str, seed: int, collate: str = "") -> None:
        self.path, self._seed, self._collate, self.notes = Path(name), seed, collate, []
        self._collate_function = load_seeded(collate) if names_code(collate) else None
        self.block = self.window = 1
        self.scaling, self.names, self.columns, self.standardised = None, [], [], False
        self._splits = self._split(call_seeded(name, 0))
        self.sizes = {split: len(indices) for split, (_, indices) in self._splits.items()}
        if empty := [split for split, size in self.sizes.items() if not size]:
            raise self._wrong(f"the {empty[0]} set has no samples")
        x, y = self.read("train", np.zeros(1, int))
        self._like = np.empty(0) if isinstance(x, Collated) else x[:0], y[:0] if y.ndim else np.empty(0)
        self.sample_shape = self._like[0].shape[1:]
        self.is_regression = self._like[1].ndim == 1 and self._like[1].dtype.kind == "f"
        sizes = {split: self.sizes[split] for split in SPLITS}
        self.form = f"{sizes}, {[(each.dtype, each.shape[1:]) for each in self._like]}"
        self.digest = self._digest()

    def _split(self, result: Any) -> dict[str, tuple[Any, Sequence[int]]]:
        if isinstance(result, Mapping) and "train" in result:
            validation = [result[key] for key in VALIDATION_KEYS if result.get(key) is not None][:1]
            parts = [result["train"], *validation, *([] if result.get("test") is None else [result["test"]])]
        else:
            is_several = isinstance(result, tuple) or (isinstance(result, list) and all(map(_is_subset, result[:3])))
            parts = [*result] if is_several and len(result) in (2, 3) else [result]
        if not all(hasattr(each, "__len__") and hasattr(each, "__getitem__") for each in parts):
            raise self._wrong(
                "the function must return (train, test), (train, validation, test) or one data set, each with len() "
                f"and indexing, got a {type(result).__name__}"
            )
        if len(parts) > 1:
            splits = SPLITS if len(parts) == 2 else ("train", "validation", "test")
            return {split: (each, range(len(each))) for split, each in zip(splits, parts, strict=True)}
        order = np.random.default_rng(0).permutation(len(parts[0])).tolist()
        held_out = max(1, round(TEST_FRACTION * len(order)))
        self.notes.append(f"{self.path} has no test set, so {held_out} of its {len(order)} samples are held out")
        return {"train": (parts[0], order[held_out:]), "test": (parts[0], order[:held_out])}

    def _digest(self) -> str:
        """Hash a few samples of each split. Checkpoints store the result, so the samples and their seed are fixed."""
        digest = xxhash.xxh64(self.form.encode())
        for split in SPLITS:
            indices = np.unique(np.linspace(0, self.sizes[split] - 1, DIGESTED).astype(int))
            seed_generators(self._seed, indices.tobytes())
            for values in arrays_in(self._batch(split, [self._sample(split, index) for index in indices.tolist()])):
                digest.update(values.tobytes())
        return digest.hexdigest()

    def hold_out(self, fraction: float) -> None:
        """Move a fixed random `fraction` of the training set to the validation set."""
        super().hold_out(fraction)
        source, indices = self._splits["train"]
        self._splits |= {split: (source, np.asarray(indices)[rows].tolist()) for split, rows in self._held.items()}

    def _sample(self, split: str, index: int) -> Any:
        source, indices = self._splits[split]
        try:
            return source[indices[index]]
        except Exception as error:
            problem = describe_failure(error, str(self.path))
            raise self._wrong(f"sample {indices[index]} of the {split} set cannot be read: {problem}") from error

    def _batch(self, split: str, samples: list[Any]) -> Samples:
        if self._collate_function:
            try:
                return from_collated(self._collate_function(samples), len(samples))
            except Exception as error:
                raise DataError(
                    f"--collate {self._collate} failed: {describe_failure(error, self._collate)}"
                ) from error
        try:
            return stacked(samples, pad=bool(self._collate))
        except ValueError as error:
            raise self._wrong(f"in the {split} set, {error}") from None

    def read(self, split: str, indices: np.ndarray, draw: int = 0) -> Samples:
        """Return the batch of the samples at `indices`.

        A sample's random augmentation depends only on the seed, its index and `draw`, such as the epoch.

        Raises:
            DataError: The user's code fails, or the samples do not form a batch.
        """
        if not len(indices):
            return self._like
        samples = []
        for index in indices.tolist():
            seed_generators(self._seed, split.encode(), draw, index)
            samples.append(self._sample(split, index))
        return self._batch(split, samples)

    @cached_property
    def classes(self) -> int:  # type: ignore[override]
        """The number of classes, or 1 for regression. Unless the data set has `classes`, this reads all samples."""
        if stated := getattr(self._splits["train"][0], "classes", None):
            return stated if isinstance(stated, int) else len(stated)
        return 1 if self.is_regression else 1 + max(int(self.labels(split).max()) for split in self.sizes)

    def labels(self, split: str) -> np.ndarray:
        """Return all labels of `split`, shape [n]. Raise DataError if the targets are not single numbers."""
        if (like := self._like[1]).ndim != 1 or like.dtype.kind not in "iuf":
            raise DataError(f"the model needs class labels, but the targets of {self.path} are not single integers")
        return np.concatenate([self.read(split, index)[1] for index in np.arange(self.sizes[split])[:, np.newaxis]])

    @property
    def nbytes(self) -> None:
        """None, because the samples are computed: they are neither cached nor read by a second thread."""
        return None

    def close(self) -> None:
        """Do nothing, because hpcdist has opened no file."""


def _is_subset(value: object) -> bool:
    """Return whether `value` is an element of the list that PyTorch's `random_split` returns."""
    return hasattr(value, "dataset") and hasattr(value, "indices")
