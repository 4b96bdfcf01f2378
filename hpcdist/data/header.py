"""What a data file states about its samples: the form of its arrays, and the attributes that an import writes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import h5py
import numpy as np

from hpcdist.data import conventions
from hpcdist.data.sample_source import SPLITS, DataError
from hpcdist.util.formats import refuse_newer
from hpcdist.util.text_files import parse_json

if TYPE_CHECKING:
    from hpcdist.data.encoding import Encoding

FORMAT_ATTRIBUTE = "hpcdist_format"  # a file without it has format 1
FORMAT = 2  # adds real-valued targets, and features that are not the plain numbers of a table
NOTES = "import_notes"  # attribute that holds what the import decided
COLUMNS = "columns"  # attribute that holds the names of a table's feature columns
DATASETS = "datasets"  # attribute that holds the names of the samples and labels in an HDF5 source
ORIGIN = "origin"  # attribute that holds, as JSON, the digest of the import's source and how it was split
ENCODING = "table_encoding"  # attribute that holds, as JSON, how the columns of a table became features
STANDARDISED = "standardised"  # attribute that is 1 if the import has scaled the features
PACKING = "packing_"  # prefix of the attributes that hold the scale and offset with which x and y were unpacked
MAX_SAMPLES = 2**32  # per part; every rank holds a permutation of them, at 8 bytes each
MAX_SAMPLE_SIZE = 2**31  # numbers per sample
MAX_CLASSES = 10**8
REPRESENTATIVE = 1 << 22  # numbers from which the scale of the features is estimated


def check_size(what: str, shape: tuple[int, ...]) -> None:
    """Raise `DataError` if an array of this `shape` has too many samples, or too many numbers per sample.

    `what` names the array in the error message.
    """
    if shape[0] > MAX_SAMPLES:
        raise DataError(f"{what} has {shape[0]:,} samples; the limit is {MAX_SAMPLES:,}")
    if math.prod(shape[1:]) > MAX_SAMPLE_SIZE:
        raise DataError(f"{what} has {math.prod(shape[1:]):,} numbers per sample; the limit is {MAX_SAMPLE_SIZE:,}")


def row_bytes(array: h5py.Dataset) -> int:
    """Return the size of one row of `array` in bytes."""
    return int(array.dtype.itemsize * math.prod(array.shape[1:]))


def _sample_shape(x: h5py.Dataset) -> tuple[int, ...]:
    return x.shape[1:] or (1,)


def read_attribute(file: h5py.File, name: str, default: Any = None) -> Any:
    """Return the attribute `name`. Unlike `get`, this does not return `default` after a read error."""
    if name not in file.attrs:
        return default
    return file.attrs[name]


def format_of(file: h5py.File, path: Path) -> int:
    """Return the format number of the file, or raise an error if this release cannot read it."""
    stated = read_attribute(file, FORMAT_ATTRIBUTE)
    number = int(stated) if isinstance(stated, np.integer) else 1
    refuse_newer(number, FORMAT, str(path))
    return number


class Header:
    """The form of a file's arrays. The constructor raises `DataError` unless they are a data set within the limits.

    Args:
        path: The file's name in messages.
        file: The open file.
        arrays: The samples and the labels of each split.
        number: The file's format number.
        is_test_only: Accept a file that suits only evaluation.

    Attributes:
        dtypes: Those of the samples and the labels of each split.
        sample_bytes: The size of a sample, with its target if that is an array. `SampleSource` has the others.
    """

    def __init__(
        self,
        path: Path,
        file: h5py.File,
        arrays: Mapping[str, tuple[h5py.Dataset, h5py.Dataset]],
        number: int,
        is_test_only: bool,
    ) -> None:
        self._path = path
        self.is_test_only = is_test_only
        x, y = arrays["train"]
        self.is_regression = all(labels.dtype.kind in "fc" for _, labels in arrays.values())
        self.target_shape: tuple[int, ...] = y.shape[1:]
        self.sizes = {split: self._check(split, *pair) for split, pair in arrays.items()}
        self.sample_bytes = row_bytes(x) + (row_bytes(y) if self.target_shape else 0)
        self.dtypes = {split: (x.dtype, y.dtype) for split, (x, y) in arrays.items()}
        self.sample_shape = _sample_shape(x)
        for split, (other, _) in arrays.items():
            if _sample_shape(other) != self.sample_shape:
                raise self._wrong(f"a sample of train/x has shape {x.shape[1:]}, one of {split}/x {other.shape[1:]}")
        self.classes = self._stated_classes(file)
        if self.is_regression and self.target_shape:
            self.classes = self.classes or 1
        elif self.is_regression:
            if self.classes > 1 or (number == 1 and np.array_equal(first := y[:REPRESENTATIVE], np.rint(first))):
                raise self._wrong(
                    f"train/y is {y.dtype} {y.shape}; labels must be integers. For regression on whole numbers, set "
                    f"the attribute {FORMAT_ATTRIBUTE} to 2, and omit the attribute classes"
                )
            self.classes = 1
        shapes = self.sample_shape, self.target_shape
        forms = (
            f"{split}/{name} {array.dtype.str} {(len(array), *shape)}"
            for split in SPLITS
            for name, array, shape in zip("xy", arrays[split], shapes, strict=True)
        )
        self.form = ", ".join([*forms, f"{self.classes or 'no'} classes"])

    @property
    def nbytes(self) -> int:
        """The size of the samples of all splits in bytes."""
        return sum(self.sizes.values()) * self.sample_bytes

    def _check(self, split: str, x: h5py.Dataset, y: h5py.Dataset) -> int:
        """Check the array dtypes and shapes of `split`, and return its number of samples."""
        if self.target_shape:
            if y.shape[1:] != self.target_shape:
                raise self._wrong(f"a target of train/y has shape {self.target_shape}, one of {split}/y {y.shape[1:]}")
            if 0 in self.target_shape or y.dtype.kind not in ("fc" if self.is_regression else "biu"):
                raise self._wrong(
                    f"{split}/y is {y.dtype} {y.shape}; targets must hold integers or booleans in all splits, or "
                    "floating-point numbers in all splits"
                )
            check_size(f"{self._path}: {split}/y", y.shape)
        elif y.ndim != 1 or y.dtype.kind not in ("f" if self.is_regression else "iu"):
            raise self._wrong(
                f"{split}/y is {y.dtype} {y.shape}; labels must be integers in one row, [n], or floating-point "
                "numbers in all splits"
            )
        if not x.ndim or x.dtype.kind not in ("biufc" if self.target_shape else "fiu") or 0 in x.shape[1:]:
            raise self._wrong(f"{split}/x is {x.dtype} {x.shape}; samples must be real numbers, [n, ...]")
        if len(x) != len(y):
            raise self._wrong(f"{split}/x has {len(x)} samples and {split}/y {len(y)} labels")
        if not len(x) and not (self.is_test_only and split == "train"):
            raise self._wrong(f"{split} has no samples")
        check_size(f"{self._path}: {split}/x", x.shape)
        return len(x)

    def _stated_classes(self, file: h5py.File) -> int:
        if "classes" not in file.attrs:
            return 0
        stated: Any = file.attrs["classes"]
        if not isinstance(stated, np.integer | int) or not 1 <= stated <= MAX_CLASSES:
            shown = np.asarray(stated).tolist()
            raise self._wrong(f"the attribute classes is {shown!r}; it must be an integer from 1 to {MAX_CLASSES:,}")
        return int(stated)

    def _wrong(self, what: str) -> DataError:
        return DataError(f"{self._path}: {what}")


class Description:
    """What an import has recorded in the attributes of `file`. `hpcdist.data.matching` adapts it to a checkpoint.

    Attributes:
        names: The original label of each class, as the import stored it; empty if the labels were 0, 1, 2, ... already.
        columns: The name of each feature, if the data set was imported from a table with a header; otherwise empty.
        standardised: Whether the import scaled the features with this file's own statistics (`--standardise`).
        import_notes: The import's messages for the user.
        encoding: How the columns of a table became the features, or None if the file does not record that.
        conventions: The exceptions to the usual reading: those of the import, and later those of the run.
        packing: The scale and the offset with which the import has unpacked "x" and "y", if it has.
        datasets: The names in an HDF5 source of the samples and then the labels, for each of its parts.
        origin: The JSON of `hpcdist.data.source.Origin`, or "" if the file does not record its source.
    """

    encoding: Encoding | None = None

    def __init__(self, path: Path, file: h5py.File, sample_shape: tuple[int, ...]) -> None:
        import_format = np.asarray(read_attribute(file, conventions.FORMAT_KEY, 0)).tolist()
        if ENCODING in file.attrs:
            from hpcdist.data.encoding import Encoding

            where = f"{path}: {ENCODING}"
            stored = parse_json(str(file.attrs[ENCODING]), where)
            self.encoding = Encoding.from_json(stored, where)
            import_format = stored.get(conventions.ENCODING_FORMAT_KEY)
        self.import_notes = _texts(file, NOTES)
        implied = conventions.conventions_of_import(import_format, self.import_notes, str(path))
        self.conventions = (*implied, *_texts(file, conventions.KEY))
        self.packing = {role: [*map(float, texts)] for role in "xy" if (texts := _texts(file, PACKING + role))}
        self.names = _texts(file, "names")
        self.datasets = _texts(file, DATASETS)
        self.origin = str(read_attribute(file, ORIGIN, ""))
        columns = _texts(file, COLUMNS)
        self.columns = columns if sample_shape == (len(columns),) else []
        self.standardised = np.array_equal(read_attribute(file, STANDARDISED, 0), 1)


def _texts(file: h5py.File, attribute: str) -> list[str]:
    return [str(each) for each in np.ravel(read_attribute(file, attribute, ()))]
