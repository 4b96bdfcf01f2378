"""Convert users' files into the HDF5 data sets that training reads."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import h5py
import msgspec
import numpy as np
import xxhash

from hpcdist.checkpoint import hdf5
from hpcdist.data import arrays, hdf5_arrays
from hpcdist.data.dataset import (
    COLUMNS,
    ENCODING,
    FORMAT,
    FORMAT_ATTRIBUTE,
    NOTES,
    STANDARDISED,
    DataError,
    Dataset,
    check_size,
)
from hpcdist.data.encoding import Encoding
from hpcdist.data.labels import Task
from hpcdist.data.parquet_parts import parts_of
from hpcdist.data.source import ALL, SEED, TEST, Source, Stream, blocks_of, split, unsplit
from hpcdist.data.table_options import TableOptions
from hpcdist.util import text_files
from hpcdist.util.atomic_files import replacing
from hpcdist.util.caches import cached_file, user_cache
from hpcdist.util.sizes import format_bytes

VERSION = 5  # in the names of cached files; increase it whenever the same source would be imported differently
BLOCK = 16 << 20  # bytes that are hashed at a time
HDF5_SUFFIXES = (".h5", ".hdf5", ".hdf")
# Formats that users are likely to try, by their first bytes.
UNSUPPORTED = {
    b"\x89HDF": "is an HDF5 file that is compressed or damaged; decompress it first",
    b"\xd0\xcf\x11\xe0": "is a spreadsheet; save the sheet as CSV",
}
DETECTED = TableOptions()


def read(
    path: Path,
    labels: Path | None = None,
    column: str | None = None,
    options: TableOptions = DETECTED,
    scratch: Path | None = None,
    test: float = TEST,
    seed: int = SEED,
) -> Source:
    """Read samples and labels from a table, an HDF5, .npz, .npy or IDX file, or a folder of Parquet, .npy or IDX files.

    The file format is detected from the content.

    Args:
        path: The file or folder.
        labels: The file with the labels, if `path` is an .npy or IDX file of samples.
        column: Name or number of a table's label column; overrides `options.label`.
        options: The user's options for reading a table. Options that are not set are detected.
        scratch: Folder for the temporary file that holds a table's samples. Default: the system's temporary folder.
        test: The fraction of a table's rows that `split` will draw as the test set. They influence no encoding.
        seed: The seed with which it will draw them.

    Raises:
        OSError: A file cannot be read.
        ValueError: It holds no usable samples and labels; the message says where and why.
    """
    if labels:
        return arrays.read_pair(path, labels, options.task)
    if path.is_file() and h5py.is_hdf5(path):
        return hdf5_arrays.read(path, options.samples, column or options.label, options.task)
    if options.samples:
        raise DataError(f"--samples names datasets of an HDF5 file, but {path} is none")
    if path.is_dir() and not is_table(path):
        return arrays.read_folder(path, options.task)
    if not is_table(path):
        return arrays.read_npz(path, options.task)
    from hpcdist.data import tables  # imports pyarrow, which only tables need

    return tables.read(path, options if column is None else replace(options, label=column), scratch, test, seed)


def is_table(path: Path) -> bool:
    """Return whether a source that needs an import is a table, as opposed to an .npz file or a folder of arrays.

    Raises:
        OSError: The file cannot be read.
        ValueError: It has a format that cannot be imported.
    """
    if path.is_dir():
        return not arrays.files_in(path) and bool(parts_of(path))
    if not path.is_file() and path.exists():
        raise DataError(f"{path} is not a regular file; a data set is read more than once, so save it to a file")
    with text_files.open_bytes(path) as file:
        start = file.read(8)
    if start.startswith((b"PK\3\4", b"PK\5\6")) or text_files.suffix_of(path) == ".npz":
        return False
    if arrays.is_array_file(start):
        raise DataError(f"{path} holds one array; give the file of the labels too: hpcdist data import SAMPLES LABELS")
    if start.startswith(b"MATLAB 5"):
        raise DataError(f"{path} is a MATLAB file before version 7.3; save it with -v7.3, or convert it to .npz")
    if start[:4] in UNSUPPORTED:
        raise DataError(f"{path} {UNSUPPORTED[start[:4]]}")
    return True


def store(path: Path, source: Source) -> None:
    """Write imported samples and labels to the HDF5 data set `path`, atomically and in bounded memory.

    `source` must already be split into a training and a test set.

    Raises:
        OSError: The file cannot be written.
        DataError: All samples have the same label, or the data set exceeds a limit.
    """
    x, y = source.parts["train"]
    is_regression = y.dtype.kind == "f"
    classes = (
        0
        if is_regression
        else 1 + max(int(each.max(initial=0)) for _, y in source.parts.values() for each in blocks_of(y))
    )
    if classes == 1 and x.shape[0]:
        raise DataError(
            "all samples have the same label, but a data set needs two classes; is --label the right column?"
        )
    content: dict[str, np.ndarray | Stream] = {}
    for part, (x, y) in source.parts.items():
        content |= {f"{part}/x": x, f"{part}/y": _converted(y, np.float64 if is_regression else np.int64)}
    is_encoded = source.encoding and not source.encoding.is_plain
    attributes = {
        "classes": classes,
        "names": source.names,
        NOTES: source.notes,
        COLUMNS: source.columns,
        STANDARDISED: int(source.standardised),
        ENCODING: source.encoding and json.dumps(source.encoding.to_json()),
        FORMAT_ATTRIBUTE: FORMAT if is_regression or is_encoded else None,
    }
    layout = hdf5.lay_out(content, attributes={key: each for key, each in attributes.items() if each})
    with replacing(path) as draft:
        check_space(path, layout.nbytes)
        with open(draft, "wb") as file:
            for offset, structure in layout.structures.items():
                file.seek(offset)
                file.write(structure)
            for name, values in content.items():
                check_size(name, values.shape)
                file.seek(layout.offsets.get(name, 0))  # an empty array has no offset
                for block in blocks_of(values):
                    file.write(np.ascontiguousarray(block).reshape(-1).view(np.uint8).data)
            file.truncate(layout.nbytes)


def _converted(y: np.ndarray | Stream, dtype: type) -> Stream:
    return Stream(y.shape, np.dtype(dtype), lambda: (block.astype(dtype) for block in blocks_of(y)))


def nearest_folder(path: Path) -> Path:
    """Return the closest parent directory of `path` that already exists."""
    return next(each for each in path.absolute().parents if each.exists())


def check_space(path: Path, nbytes: int) -> None:
    """Raise `DataError` unless the file system has space for `nbytes` at `path`."""
    free = shutil.disk_usage(nearest_folder(path)).free
    if nbytes > free:
        raise DataError(f"{path} would need {format_bytes(nbytes)}, but only {format_bytes(free)} is free there")


def needs_import(path: Path) -> bool:
    """Return whether `path` exists and is something other than an HDF5 file."""
    return path.exists() and text_files.suffix_of(path) not in HDF5_SUFFIXES and not h5py.is_hdf5(path)


def cached(
    path: Path, literal: bool = False, label: str | None = None, plain: bool = False, task: Task | None = None
) -> Path:
    """Import a data file or folder into the user's cache directory, and return the path of the HDF5 data set.

    An earlier import of the same content with the same options is reused.

    Args:
        path: A table, an .npz file, or a folder of .npy or IDX files.
        literal: Whether to use all columns of a table, with the last as the label, instead of detecting their roles.
        label: Name or number of a table's label column.
        plain: Whether to read a table for a checkpoint that has no stored encoding; see `TableOptions`.
        task: Whether the labels are classes or real-valued targets. By default that is detected.

    Raises:
        OSError: The source cannot be read, or the cache cannot be written.
        ValueError: The source holds no usable samples and labels.
    """
    options = TableOptions(label=label, literal=literal, plain=plain) if is_table(path) else DETECTED
    options = replace(options, task=task)
    made = _cache_file(path, (options.label, options.literal, options.plain, task))

    def convert(target: Path) -> None:
        store(target, split(read(path, options=options, scratch=nearest_folder(target)), path, TEST, SEED))

    return cached_file(made, convert)


def cached_for_training(path: Path, encoding: Encoding, earlier: bool = False) -> Path:
    """Import a table into the cache with the `encoding` and the test fraction of a model's first training table.

    `TableOptions` describes `earlier`.
    """

    def convert(target: Path) -> None:
        source = read(path, options=TableOptions(trained=encoding, earlier=earlier), scratch=nearest_folder(target))
        drawn = msgspec.structs.replace(encoding.split, rows=source.parts[ALL][0].shape[0])
        source = replace(source, encoding=msgspec.structs.replace(encoding, split=drawn))
        store(target, split(source, path, drawn.test, drawn.seed))

    return cached_file(_cache_file(path, (encoding, earlier)), convert)


def cached_for_evaluation(path: Path, encoding: Encoding, digest: str) -> Path:
    """Import a table into the cache with a training table's `encoding`, and return the path of the HDF5 data set.

    All rows form the test set. The exception is the training table itself, whose data set had this `digest`: it keeps
    its split, so that a model is never tested on its training rows by accident.
    """

    def convert(target: Path) -> None:
        source = read(path, options=TableOptions(trained=encoding), scratch=nearest_folder(target))
        rows = source.parts[ALL][0].shape[0]
        is_near = encoding.split.rows / 2 <= rows <= 2 * encoding.split.rows  # earlier rules may count other rows
        for earlier in (False, True) if is_near else ():
            with tempfile.TemporaryDirectory(dir=nearest_folder(target)) as folder, suppress(DataError):
                options = TableOptions(trained=encoding, earlier=True)
                candidate = read(path, options=options, scratch=Path(folder)) if earlier else source
                if candidate.parts[ALL][0].shape[0] == encoding.split.rows:
                    parts = split(candidate, path, encoding.split.test, encoding.split.seed)
                    store(trial := Path(folder, target.name), parts)
                    if digest_of(trial) == digest:
                        return store(target, parts)
        return store(target, unsplit(source))

    return cached_file(_cache_file(path, (encoding, digest)), convert)


def digest_of(path: Path) -> str:
    """Return the digest of the HDF5 data set `path`."""
    with Dataset(path) as data:
        data.validate_all()
    return data.digest


def _cache_file(path: Path, options: object) -> Path:
    digest = xxhash.xxh3_64(ascii(options).encode())
    for each in arrays.files_in(path) or parts_of(path) if path.is_dir() else [path]:
        digest.update(os.fsencode(each.relative_to(path)))  # the folders of a Parquet part are columns
        with open(each, "rb") as file:
            while block := file.read(BLOCK):
                digest.update(block)
    return user_cache() / f"{path.absolute().stem[:100]}-{digest.hexdigest()}-v{VERSION}.h5"
