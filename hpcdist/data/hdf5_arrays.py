"""Read samples and labels from an HDF5 file with the user's own dataset names, or from a MATLAB 7.3 file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from numpy.typing import NDArray

from hpcdist.data import arrays
from hpcdist.data.dataset import SPLITS, VALIDATION, DataError
from hpcdist.data.labels import Task
from hpcdist.data.source import ALL, Source
from hpcdist.util.text_files import printable, suggestion

MOST_LISTED = 20


class _Rows:
    """A dataset that is read a few rows at a time. MATLAB stores the axes in reverse order."""

    def __init__(self, dataset: h5py.Dataset) -> None:
        self._dataset = dataset
        self._is_reversed = "MATLAB_class" in dataset.attrs
        self.shape = dataset.shape[::-1] if self._is_reversed else dataset.shape
        self.ndim = len(self.shape)
        self.dtype = np.dtype(np.uint8) if dataset.dtype.kind == "b" else dataset.dtype.newbyteorder("=")

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, rows: slice) -> NDArray:
        values = self._dataset[..., rows].T if self._is_reversed else self._dataset[rows]
        return values.astype(self.dtype, copy=False)

    def as_labels(self) -> NDArray:
        """Return all values. A row vector becomes a plain one."""
        values = self[:]
        if h5py.check_string_dtype(self._dataset.dtype) and values.dtype.kind == "O":
            values = values.astype(bytes)
        return values[0] if self.ndim == 2 and len(values) == 1 else values


def read(path: Path, samples: Sequence[str], label: str | None, task: Task | None) -> Source:
    """Read an HDF5 file. Its samples stay in the file until they are used.

    Args:
        path: The file.
        samples: The datasets of all samples, or of the training, test and validation samples. Default: detected.
        label: The datasets of their labels, separated by commas.
        task: Whether the labels are classes or real-valued targets. By default that is detected.

    Raises:
        OSError: The file cannot be read.
        DataError: It holds no usable samples and labels, or it is unclear which they are.
    """
    datasets: dict[str, _Rows] = {}

    def note(name: str, item: Any) -> None:
        if isinstance(item, h5py.Dataset) and item.shape and not name.startswith("#"):  # MATLAB's own are in #refs#
            datasets[name] = _Rows(item)

    h5py.File(path, "r", locking=False).visititems(note)  # the file closes with its last dataset
    chosen = _named(path, datasets, samples, label) if samples or label else _detected(path, datasets)
    unused = [name for name in datasets if name not in chosen.values()]
    notes = [f"read {', '.join(chosen.values())} (--samples, --label)"]
    if unused:
        notes.append(f"not used: {', '.join(unused[:MOST_LISTED])}")
    found: dict[arrays.Key, Any] = {
        key: datasets[name].as_labels() if key[1] == "y" else datasets[name] for key, name in chosen.items()
    }
    return arrays.source_of(path, found, notes, task)


def _named(
    path: Path, datasets: Mapping[str, _Rows], samples: Sequence[str], label: str | None
) -> dict[arrays.Key, str]:
    names = {
        "x": [each.lstrip("/") for each in samples],
        "y": [each.lstrip("/") for each in (label or "").split(",") if each],
    }
    for name in (*names["x"], *names["y"]):
        if name not in datasets:
            raise DataError(f"{path} has no dataset {name!r}; {printable(suggestion(name, list(datasets)))}")
    others = [name for name, rows in datasets.items() if rows.ndim > 1 and name not in names["y"]]
    if not names["x"] and len(others) == 1:
        names["x"] = others
    if len(names["x"]) != len(names["y"]) or len(names["x"]) > 3:
        raise DataError(f"{path}: --samples and --label need one dataset each, or TRAIN,TEST or TRAIN,TEST,VALIDATION")
    parts = (ALL,) if len(names["x"]) == 1 else (*SPLITS, VALIDATION)
    return {(part, role): name for role in "xy" for part, name in zip(parts, names[role], strict=False)}


def _detected(path: Path, datasets: Mapping[str, _Rows]) -> dict[arrays.Key, str]:
    """Choose by names such as x_train, or else by shape if only one pair fits."""
    try:
        return arrays.choose(path, list(datasets))[0]
    except DataError:
        pass
    vectors = {name: max(rows.shape) for name, rows in datasets.items() if max(rows.shape) == np.prod(rows.shape)}
    pairs = [(x, y) for x, rows in datasets.items() for y in vectors if x not in vectors and vectors[y] == len(rows)]
    if len(pairs) == 1:
        return {(ALL, "x"): pairs[0][0], (ALL, "y"): pairs[0][1]}
    listed = ", ".join(f"{name} {list(rows.shape)}" for name, rows in [*datasets.items()][:MOST_LISTED])
    raise DataError(
        f"{path} has {printable(listed) or 'no datasets'}; name the samples and the labels with --samples NAME "
        "--label NAME, or with TRAIN,TEST for both"
    )
