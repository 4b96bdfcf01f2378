"""The interface between training and a data set, whether an HDF5 file or a user's function has the samples."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple, Self

import numpy as np

from hpcdist.data.scaling import Scaling
from hpcdist.errors import SettingError, StorageError
from hpcdist.util.sizes import abridged

Samples = tuple[np.ndarray, np.ndarray]
SPLITS = ("train", "test")  # every data set has these, and only these determine its digest
VALIDATION = "validation"
SHOWN_SAMPLES = 32  # in a message


class DataError(ValueError):
    """A file is not a usable data set. The message names the file, the invalid value and its position in the file."""


class DataSettingError(DataError, SettingError):
    """A flag does not fit the data set."""


class UnreadableData(DataError):
    """The storage has not delivered samples, despite the retries."""

    agreed_as = StorageError

    @classmethod
    def of(cls, path: Path, error: OSError) -> UnreadableData:
        """Return the error for the data set `path`."""
        return cls(f"the samples of {path} cannot be read: {' '.join(str(error).split())}")


class Reply(NamedTuple):
    """A batch that was read ahead, or why it could not be, and the additions to `SampleSource.skipped`."""

    batch: Samples | DataError
    skipped: dict[tuple[str, int], str]


class SampleSource(ABC):
    """Random access to the samples of a training set, a test set and perhaps a validation set. A context manager.

    Attributes:
        path: The file, or FILE.py:FUNCTION.
        form: The sizes, dtypes and shapes as text, which the ranks compare.
        digest: Identifies the samples; empty until they have been validated.
        sizes: Number of samples in each split: "train", "test" and, if there is one, "validation".
        sample_shape: Shape of one sample.
        target_shape: Shape of one array-valued target in a file; empty for labels. Such data is never scaled.
        is_regression: Whether the labels are real-valued targets. `classes` is then 1.
        classes: Number of classes. Unless a file states it, it is 0 until the samples have been validated.
        notes: Messages for the user about the data.
        objections: Why the test scores would be misleading. They refuse a new run.
        is_test_learned: Whether most test samples are training samples, so that their scores are no test scores.
        skipped: Why `read` has left out a sample, by its split and index. A file has no such samples.
        block: Adjacent training samples that the run takes into a window together; 1 for a full shuffle.
        window: Number of such blocks whose samples are shuffled together.
        file_windows: The `block` and `window` of a stored run that has recorded none. Earlier releases shuffled a large
            compressed file in windows that fit into the chunk cache.
        shuffle_refusal: Why a full shuffle would be too slow, and the remedy; otherwise "".
        target_scaling: The scaling that is applied to real-valued targets when they are read, or None.
    """

    path: Path
    form: str
    digest: str
    sizes: dict[str, int]
    sample_shape: tuple[int, ...]
    target_shape: tuple[int, ...] = ()
    is_regression = False
    classes: int
    notes: list[str]
    objections: tuple[str, ...] = ()
    is_test_learned = False
    skipped: dict[tuple[str, int], str]
    block = 1
    window = 1
    file_windows = (1, 1)
    shuffle_refusal = ""
    target_scaling: Scaling | None = None
    _held: Mapping[str, np.ndarray] = MappingProxyType({})  # after `hold_out`: the training samples in each split

    @abstractmethod
    def read(self, split: str, indices: np.ndarray, draw: int = 0) -> Samples:
        """Return the samples at the distinct `indices` of `split`, and their labels. `draw` selects an augmentation."""

    @abstractmethod
    def labels(self, split: str) -> np.ndarray:
        """Return all labels of `split`, shape [n]. Real-valued targets are not scaled."""

    @property
    @abstractmethod
    def nbytes(self) -> int | None:
        """The size of the training samples in bytes, or None if they are computed."""

    @abstractmethod
    def close(self) -> None:
        """Free what the source holds."""

    def hold_out(self, fraction: float) -> None:
        """Move a random `fraction` of the training set to a validation set. The choice is the same in every run.

        Raises:
            DataError: There is a validation set already, or one of the two sets would be empty.
        """
        if VALIDATION in self.sizes:
            raise self._wrong("the data set has a validation set already; omit --validation")
        size = self.sizes["train"]
        count = round(fraction * size)
        if not 0 < count < size:
            raise self._wrong(
                f"--validation {fraction:g} of {size} training samples leaves the training or the validation set empty"
            )
        order = np.random.default_rng(0).permutation(size)
        self._held = {"train": np.sort(order[count:]), VALIDATION: np.sort(order[:count])}
        self.sizes |= {split: len(rows) for split, rows in self._held.items()}

    def first_batch(self, split: str) -> Samples:
        """Return a batch of as few samples as possible, which shows the form of all batches."""
        return self.read(split, np.arange(min(1, self.sizes[split])))

    def name_samples(self, split: str, indices: Iterable[int]) -> str:
        """Return a text such as "samples 3, 8 of the test set", with the indices that they have in the user's data."""
        numbers = sorted({self._source_index(split, index) for index in indices})
        noun = "sample" if len(numbers) == 1 else "samples"
        return f"{noun} {abridged(numbers, SHOWN_SAMPLES)} of the {split} set"

    def _source_index(self, split: str, index: int) -> int:
        return int(self._held[split][index] if split in self._held else index)

    def become_worker(self, number: int, count: int) -> None:  # noqa: B027
        """Prepare this copy for reading in worker `number` of the `count` that its rank has forked."""

    def end_start_up(self) -> None:  # noqa: B027
        """Free what only the checks before training need."""

    def counts(self, split: str) -> np.ndarray:
        """Return the number of samples per class in `split`. Validate the data set first."""
        if self.is_regression or self.target_shape:
            return np.array([self.sizes[split]])
        return np.bincount(self.labels(split), minlength=self.classes)

    def _wrong(self, what: str) -> DataError:
        return DataError(f"{self.path}: {what}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
