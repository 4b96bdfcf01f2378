"""Tell whether an HDF5 file must be imported before training, because of its names or its packed values."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import h5py

from hpcdist.data.data_file import ARRAYS
from hpcdist.data.files import SourceFiles, close_file, is_hdf5, open_file, raise_if_outage
from hpcdist.data.header import DATASETS
from hpcdist.data.sample_source import SPLITS, DataError
from hpcdist.util.storage import retried


@retried
def is_foreign_hdf5(path: Path, stored: Mapping[str, Any] | None = None) -> bool:
    """Return whether `path` is an HDF5 file that must be imported: it has other names, or values to decode.

    Args:
        path: The file.
        stored: The metadata of the checkpoint that will read it. Earlier releases did not decode `train/x`.
    """
    if not is_hdf5(path):
        return False
    file = open_file(path)
    try:
        missing = [f"{split}/{name}" for split in SPLITS for name in "xy" if f"{split}/{name}" not in file]
        SourceFiles(file, missing)  # a broken link may be the cause
    finally:
        close_file(file)
    return bool(missing) or (is_packed_hdf5(path) and not (stored and _was_trained_undecoded(stored["data"], path)))


def is_packed_hdf5(path: Path) -> bool:
    """Return whether `path` has an array such as train/x whose NetCDF attributes change its values."""
    return bool(_packings(path))


@retried
def _packings(path: Path) -> set[tuple[str, float, float]]:
    """Return the role, "x" or "y", the scale and the offset of each such array."""
    if not is_hdf5(path):
        return set()
    file = open_file(path)
    try:
        arrays = {name: file[name] for name in ARRAYS if name in file}
        found = set()
        for name, array in arrays.items():
            if isinstance(array, h5py.Dataset) and array.attrs:
                from hpcdist.data.packing import Packing

                packing = Packing(array.attrs, array.dtype, f"{path}: {name}", is_netcdf=False)
                if packing.changes_values:
                    found.add((name[-1], packing.scale, packing.offset))
        return found
    except KeyError as error:  # a broken link, which `Dataset` explains
        raise_if_outage(error, path)
        return set()
    finally:
        close_file(file)


def _was_trained_undecoded(trained: Mapping[str, Any], path: Path) -> bool:
    """Return whether a run has learned packed numbers like those in `path`. Raise `DataError` if they may differ."""
    from hpcdist.data.importing import digest_of

    if DATASETS in trained:
        return False
    own = Path(trained["path"])
    if not is_packed_hdf5(own):
        with suppress(DataError):
            return bool(digest_of(path) == trained["digest"])  # the file has been moved
        return False
    if _packings(own) == _packings(path) and digest_of(own) == trained["digest"]:
        return True
    raise DataError(
        f"the run has read {own} without decoding it, but {path} has other packed values; give --data the run's own "
        "samples, or start a new run"
    )
