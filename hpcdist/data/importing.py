"""Convert users' files into the HDF5 data sets that training reads."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import h5py
import xxhash

from hpcdist.checkpoint import hdf5
from hpcdist.data import arrays, tables
from hpcdist.data.dataset import COLUMNS, NOTES, SPLITS, STANDARDISED, DataError, check_size
from hpcdist.data.source import Source, blocks_of, split
from hpcdist.data.table_layout import TableOptions
from hpcdist.util import text_files
from hpcdist.util.atomic_files import replacing
from hpcdist.util.caches import cached_file, user_cache
from hpcdist.util.sizes import format_bytes

TEST = 0.2  # fraction of the samples that form the test set, where the file has none
SEED = 1
BLOCK = 16 << 20  # bytes that are hashed at a time
HDF5_SUFFIXES = (".h5", ".hdf5", ".hdf")
# Formats that users are likely to try, by their first bytes.
UNSUPPORTED = {
    b"\x89HDF": "is an HDF5 file, which needs no import; check it with hpcdist data check",
    b"PAR1": "is a Parquet file; save it as CSV or .npz",
    b"\xd0\xcf\x11\xe0": "is a spreadsheet; save the sheet as CSV",
}
DETECTED = TableOptions()


def read(
    path: Path,
    labels: Path | None = None,
    column: str | None = None,
    options: TableOptions = DETECTED,
    scratch: Path | None = None,
) -> Source:
    """Read samples and labels from a text table, an .npz, .npy or IDX file, or a folder of .npy or IDX files.

    The file format is detected from the content.

    Args:
        path: The file or folder.
        labels: The file with the labels, if `path` is an .npy or IDX file of samples.
        column: Name or number of a table's label column; overrides `options.label`.
        options: The user's options for reading a text table. Options that are not set are detected.
        scratch: Folder for the temporary file that holds a table's samples. Default: the system's temporary folder.

    Raises:
        OSError: A file cannot be read.
        ValueError: It holds no usable samples and labels; the message says where and why.
    """
    if labels:
        return arrays.read_pair(path, labels)
    if path.is_dir():
        return arrays.read_folder(path)
    if not path.is_file() and path.exists():
        raise DataError(f"{path} is not a regular file; a data set is read more than once, so save it to a file")
    with text_files.open_bytes(path) as file:
        start = file.read(8)
    if start.startswith((b"PK\3\4", b"PK\5\6")) or text_files.suffix_of(path) == ".npz":
        return arrays.read_npz(path)
    if arrays.is_array_file(start):
        raise DataError(f"{path} holds one array; give the file of the labels too: hpcdist data import SAMPLES LABELS")
    if start[:4] in UNSUPPORTED:
        raise DataError(f"{path} {UNSUPPORTED[start[:4]]}")
    return tables.read(path, options if column is None else replace(options, label=column), scratch)


def store(path: Path, source: Source) -> None:
    """Write imported samples and labels to the HDF5 data set `path`, atomically and in bounded memory.

    `source` must already be split into a training and a test set.

    Raises:
        OSError: The file cannot be written.
        DataError: All samples have the same label, or the data set exceeds a limit.
    """
    classes = 1 + max(int(y.max()) for _, y in source.parts.values())
    if classes < 2:
        raise DataError(
            "all samples have the same label, but a data set needs two classes; is --label the right column?"
        )
    content = {f"{part}/{name}": each for part in SPLITS for name, each in zip("xy", source.parts[part], strict=True)}
    extras = {
        "names": source.names,
        NOTES: source.notes,
        COLUMNS: source.columns,
        STANDARDISED: int(source.standardised),
    }
    layout = hdf5.lay_out(
        content, attributes={"classes": classes} | {key: each for key, each in extras.items() if each}
    )
    with replacing(path) as draft:
        check_space(path, layout.nbytes)
        with open(draft, "wb") as file:
            for offset, structure in layout.structures.items():
                file.seek(offset)
                file.write(structure)
            for name, values in content.items():
                check_size(name, values.shape)
                file.seek(layout.offsets[name])
                for block in blocks_of(values):
                    file.write(block.tobytes())
            file.truncate(layout.nbytes)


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


def cached(path: Path, literal: bool = False) -> Path:
    """Import a data file or folder into the user's cache directory, and return the path of the HDF5 data set.

    An earlier import of the same content is reused.

    Args:
        path: A text table, an .npz file, or a folder of .npy or IDX files.
        literal: Whether to use all columns of a table, with the last as the label, instead of detecting their roles.

    Raises:
        OSError: The source cannot be read, or the cache cannot be written.
        ValueError: The source holds no usable samples and labels.
    """
    digest = xxhash.xxh64()
    for each in arrays.files_in(path) if path.is_dir() else [path]:
        with open(each, "rb") as file:
            while block := file.read(BLOCK):
                digest.update(block)
    # Earlier releases read tables literally, and their runs find their files under the name without a suffix.
    made = user_cache() / f"{path.absolute().stem[:100]}-{digest.hexdigest()}{'' if literal else '-v2'}.h5"

    def convert(target: Path) -> None:
        source = read(path, options=TableOptions(literal=literal), scratch=nearest_folder(target))
        store(target, split(source, path, TEST, SEED))

    return cached_file(made, convert)
