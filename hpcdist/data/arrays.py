"""Read samples and labels from array files: NumPy's .npz and .npy, and the IDX files of MNIST-style data sets."""

from __future__ import annotations

import io
import math
import re
import tokenize
import zipfile
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.data import labels
from hpcdist.data.conventions import NO_VALIDATION
from hpcdist.data.files import below, raise_if_outage
from hpcdist.data.header import check_size
from hpcdist.data.labels import CLASSIFICATION, REGRESSION, Task
from hpcdist.data.sample_source import SPLITS, VALIDATION, DataError
from hpcdist.data.source import ALL, Source, StreamedArray, blocks_of, converted
from hpcdist.data.validation import LARGEST_FLOAT, check_finite
from hpcdist.util import text_files
from hpcdist.util.host.cgroups import available_memory
from hpcdist.util.sizes import format_bytes
from hpcdist.util.storage import is_file

NPY = b"\x93NUMPY"
IDX_TYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
# Words in the name of an array or an IDX file, and what they mean.
ROLES = dict.fromkeys(("x", "image", "images", "data", "features", "inputs"), "x")
ROLES |= dict.fromkeys(("y", "label", "labels", "target", "targets"), "y")
PARTS = {"train": "train", "training": "train", "test": "test", "testing": "test", "t10k": "test"}
PARTS |= dict.fromkeys(("val", "valid", "validation", "dev"), VALIDATION)
IMAGES = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".ppm", ".pgm")
EXPECTED = "x and y, or x_train, y_train, x_test and y_test"

Key = tuple[str, str]  # the part, and "x" or "y"


class _ZipSource(io.BufferedReader):
    """A file that seeks from its end without asking the storage. `zipfile` takes an error in that for damage."""

    def __init__(self, path: Path) -> None:
        self._size = path.stat().st_size
        super().__init__(io.FileIO(path))

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return super().seek(self._size + offset) if whence == io.SEEK_END else super().seek(offset, whence)


class _NpyRows:
    """The rows of an .npy file in C order. A read error in the memory map itself would kill the process."""

    def __init__(self, path: Path, mapped: np.memmap, role: str) -> None:
        self._path = path
        self._offset = mapped.offset
        self.shape = mapped.shape
        self.ndim = mapped.ndim
        self.dtype = np.dtype(np.uint8) if mapped.dtype.kind == "b" and role == "x" else mapped.dtype

    def __len__(self) -> int:
        return int(self.shape[0])

    def __getitem__(self, rows: slice) -> NDArray:
        start, stop, _ = rows.indices(len(self))
        row_bytes = math.prod(self.shape[1:]) * self.dtype.itemsize
        with open(self._path, "rb") as file:
            file.seek(self._offset + start * row_bytes)
            content = file.read((stop - start) * row_bytes)
        return np.frombuffer(content, self.dtype).reshape(stop - start, *self.shape[1:])


def is_array_file(start: bytes) -> bool:
    """Return whether a file that starts with these bytes is an .npy or an IDX file."""
    return start.startswith(NPY) or (
        len(start) >= 4 and start[:2] == b"\0\0" and start[2] in IDX_TYPES and start[3] > 0
    )


def read_npz(path: Path, task: Task | None = None) -> Source:
    """Read the samples and labels in an .npz file. Other arrays in the file are not loaded."""
    with _readable(path), _ZipSource(path) as source, zipfile.ZipFile(source) as archive:
        members = {name.removesuffix(".npy"): name for name in archive.namelist() if name.endswith(".npy")}
        if not members and "[Content_Types].xml" in archive.namelist():
            raise DataError(f"{path} is a spreadsheet; save the sheet as CSV")

        def load(name: str) -> NDArray:
            with archive.open(members[name]) as file:
                _check_npy(f"{path}: {name}", file, archive.getinfo(members[name]).file_size)
                file.seek(0)
                return np.lib.format.read_array(file, allow_pickle=False)

        if len(members) in (2, 4) and set(members) == {f"arr_{number}" for number in range(len(members))}:
            arrays, notes = _by_shape(path, [load(name) for name in sorted(members)])
        else:
            chosen, notes = choose(path, list(members))
            arrays = {key: load(name) for key, name in chosen.items()}
    return source_of(path, arrays, notes, task)


def read_pair(samples: Path, label_file: Path, task: Task | None = None) -> Source:
    """Read samples and labels from two .npy or IDX files."""
    x = _read_file(samples, "x")
    y = _read_file(label_file, "y")
    if x.ndim == 1 and x.dtype.kind != "f" and _is_array_valued(y):
        raise DataError(f"{samples} has the shape of labels, {x.shape}; give the samples first, or save them as [n, 1]")
    return source_of(samples, {(ALL, "x"): x, (ALL, "y"): y}, [], task)


def read_folder(folder: Path, task: Task | None = None) -> Source:
    """Read a folder of IDX or .npy files with names such as train-images-idx3-ubyte.gz or x_train.npy."""
    if not (files := files_in(folder)):
        raise DataError(f"{folder} {_folder_advice(folder)}")
    chosen, notes = choose(folder, [path.name for path in files])
    return source_of(folder, {key: _read_file(folder / name, key[1]) for key, name in chosen.items()}, notes, task)


def _folder_advice(folder: Path) -> str:
    """Return what a folder without array files holds, and how to train on that."""
    for path in islice(below(folder), 10_000):
        if path.suffix.lower() in IMAGES:
            return (
                "holds image files, which hpcdist does not decode; write a function that returns a data set of them, "
                "such as torchvision's ImageFolder, and train with --data FILE.py:FUNCTION"
            )
    tables = [
        path for path in sorted(folder.iterdir()) if text_files.suffix_of(path) in (".csv", ".tsv", ".parquet", ".npz")
    ]
    if tables:
        return f"is a folder; name one of its files, such as {text_files.printable(tables[0])}"
    return f"has no Parquet, .npy or IDX files; it must have {EXPECTED}"


def files_in(folder: Path) -> list[Path]:
    """Return the IDX and .npy files of a folder. If both NAME and NAME.gz exist, only NAME is listed."""
    found = [path for path in sorted(folder.iterdir()) if is_file(path) and re.search(r"idx\d|\.npy", path.name, re.I)]
    return [path for path in found if not (path.suffix.lower() == ".gz" and path.with_suffix("") in found)]


def _by_shape(path: Path, arrays: list[NDArray]) -> tuple[dict[Key, NDArray], list[str]]:
    """Return the role of each of the two or four unnamed arrays of `np.savez(file, x, y, ...)`, and a note."""
    train_x, train_y, test_x, test_y = [(part, role) for part in SPLITS for role in "xy"]
    orders = [[(ALL, "x"), (ALL, "y")], [(ALL, "y"), (ALL, "x")]]
    if len(arrays) == 4:  # as Keras and as scikit-learn return them
        orders = [[train_x, train_y, test_x, test_y], [train_x, test_x, train_y, test_y]]
    for order in orders:
        found = dict(zip(order, arrays, strict=True))
        pairs = [(found[part, "x"], found[part, "y"]) for part, role in order if role == "x"]
        if all(
            x.ndim > 1
            and x.shape[:1] == y.shape[:1]
            and (x.shape[1:], y.shape[1:]) == (pairs[0][0].shape[1:], pairs[0][1].shape[1:])
            for x, y in pairs
        ):
            roles = (role if part == ALL else f"{role}_{part}" for part, role in order)
            return found, ["read " + ", ".join(f"arr_{number} as {role}" for number, role in enumerate(roles))]
    shapes = ", ".join(str(each.shape) for each in arrays)
    raise DataError(f"{path} has unnamed arrays of shapes {shapes}; name them, as in np.savez(file, x=x, y=y)")


def _words(name: str) -> list[str]:
    words = re.findall(r"[a-z0-9]+", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower())
    return [word for word in words if not re.fullmatch(r"idx\d|ubyte|gz|npy|\w*mnist|fashion|set", word)]


def meaning(name: str) -> tuple[str, ...]:
    """Return what an array's name states apart from its split: x_train and test/images have the same meaning."""
    return tuple(ROLES.get(word, word) for word in _words(name) if word not in PARTS)


def choose(path: Path, names: list[str]) -> tuple[dict[Key, str], list[str]]:
    """Choose the arrays that hold samples and labels, by names such as x_train.

    Return the chosen names, keyed by (split, "x" or "y"), and a note that tells the user which were chosen.
    """
    found: dict[Key, list[str]] = {}
    for name in names:
        words = _words(name)
        roles, parts = [ROLES[w] for w in words if w in ROLES], [PARTS[w] for w in words if w in PARTS]
        if len(roles) == 1 and len(words) == 1 + len(parts) <= 2:
            found.setdefault((parts[0] if parts else ALL, roles[0]), []).append(name)
    only = "train" if any(part == "train" for part, _ in found) else "test"
    for parts in (list(SPLITS), [ALL], [only]):
        keys = [(part, role) for part in parts for role in "xy"]
        if all(key in found for key in keys):
            break
    else:
        there = text_files.printable(", ".join(names[:20])) or "no arrays"
        raise DataError(f"{path} has {there}; it must have {EXPECTED}")
    if all((VALIDATION, role) in found for role in "xy"):
        keys += [(VALIDATION, role) for role in "xy"]
    chosen = {}
    for part, role in keys:
        candidates = [name for name in found[part, role] if re.search(rf"(\b|_){role}(\b|_)", name, re.I)]
        first, *others = candidates or found[part, role]
        if others:
            raise DataError(f"{path} has both {first} and {others[0]}; keep only one of them")
        chosen[part if len(parts) > 1 or part == VALIDATION else ALL, role] = first
    unused = [name for name in names if name not in chosen.values()]
    notes = [f"read {', '.join(chosen.values())}" + (f"; not used: {', '.join(unused[:20])}" if unused else "")]
    return chosen, notes


@contextmanager
def _readable(path: Path) -> Iterator[None]:
    """Turn the errors that damaged archives and arrays raise into a `DataError`."""
    try:
        yield
    except (DataError, text_files.TextFileError):
        raise
    except (zipfile.BadZipFile, zlib.error, tokenize.TokenError, EOFError, RuntimeError, ValueError) as error:
        raise_if_outage(error, path)
        raise DataError(f"{path} is damaged or is not an array file: {error}") from None


def _read_file(path: Path, role: str) -> Any:
    with _readable(path), text_files.open_bytes(path) as file:
        start = file.read(len(NPY))
        file.seek(0)
        if not is_array_file(start):
            raise DataError(f"{path} is neither an .npy file nor an IDX file")
        if not start.startswith(NPY):
            return _read_idx(path, file)
        with open(path, "rb") as raw:
            compressed = raw.read(len(NPY)) != NPY
        shape = _check_npy(str(path), file, None if compressed else path.stat().st_size, loaded=compressed)
        file.seek(0)
        if compressed:
            return np.lib.format.read_array(file, allow_pickle=False)
        if role == "y" and len(shape) < 2:  # NumPy would report a read error of a real file as missing data
            return np.lib.format.read_array(io.BytesIO(file.read()), allow_pickle=False)
        mapped = np.load(path, mmap_mode="r")
        return _NpyRows(path, mapped, role) if mapped.flags.c_contiguous else mapped


def _check_npy(what: str, file: IO[bytes], nbytes: int | None, loaded: bool = True) -> tuple[int, ...]:
    """Return the shape in an .npy header. Raise `DataError` if the array holds objects, is truncated or is too large.

    `nbytes` is the size of the file, if known. The memory check is skipped unless the array will be `loaded`.
    """
    major, _ = np.lib.format.read_magic(file)
    read_header = np.lib.format.read_array_header_1_0 if major == 1 else np.lib.format.read_array_header_2_0
    shape, _, dtype = read_header(file)
    if dtype.hasobject:
        raise DataError(
            f"{what} holds Python objects, which are never loaded because that can run code; save it as an array of "
            "numbers or strings"
        )
    needed = math.prod(shape) * dtype.itemsize
    if nbytes is not None and needed > nbytes:
        raise DataError(f"{what} is incomplete: its shape {shape} needs {format_bytes(needed)}")
    if loaded:
        _check_memory(what, needed)
    return shape


def _check_memory(what: str, nbytes: int) -> None:
    if nbytes > (free := available_memory()):
        raise DataError(
            f"{what} needs {format_bytes(nbytes)} of memory, but {format_bytes(free)} is available; use uncompressed "
            ".npy files or HDF5, which are read in blocks"
        )


def _read_idx(path: Path, file: IO[bytes]) -> NDArray:
    """Read an IDX file: two zero bytes, a type code, the number of axes, their lengths, and big-endian values."""
    _, _, code, axes = file.read(4)
    shape, dtype = tuple(np.frombuffer(file.read(4 * axes), ">u4").tolist()), np.dtype(IDX_TYPES[code])
    needed = math.prod(shape) * dtype.itemsize
    _check_memory(str(path), needed)
    content = file.read(needed + 1)
    if len(shape) != axes or len(content) != needed:
        raise DataError(f"{path} is damaged: its IDX header announces {dtype.name} {shape}, but the data size differs")
    return np.frombuffer(content, dtype).reshape(shape).astype(dtype.newbyteorder("="), copy=False)


def source_of(
    path: Path,
    arrays: Mapping[Key, NDArray],
    notes: list[str],
    task: Task | None,
    in_file: Mapping[Key, str] | None = None,
) -> Source:
    """Validate the arrays, and return them as a source. Values in a file are checked only when they are used.

    An unusable validation set is left out with a note, as stored runs need it; see `matching.require_validation_set`.
    """
    in_file = in_file or {key: key[1] for key in arrays}  # the names of the arrays in messages
    needed = {key: each for key, each in arrays.items() if key[0] != VALIDATION}
    has_arrays = any(_is_array_valued(y) for (_, role), y in needed.items() if role == "y")
    source = _combined(path, needed, notes, task, in_file, has_arrays)
    if (VALIDATION, "x") not in arrays:
        return source
    y = next(iter(source.parts.values()))[1]
    try:
        task = REGRESSION if y.dtype.kind in "fc" else CLASSIFICATION
        whole = _combined(path, arrays, notes, task, in_file, has_arrays)
        for values in whole.parts[VALIDATION]:
            if values.dtype.kind in "fc":
                deque(blocks_of(values), maxlen=0)
        if task == CLASSIFICATION and _has_new_classes(whole, source):
            raise DataError("it has labels that the training and test sets lack")
    except DataError as error:
        return replace(source, notes=[*source.notes, f"{NO_VALIDATION}: {error}"])
    return replace(whole, notes=source.notes)


def _has_new_classes(whole: Source, source: Source) -> bool:
    """Return whether the validation set of `whole` has a class that `source` lacks."""
    largest = max(int(block.max()) for block in blocks_of(whole.parts[VALIDATION][1]))
    known = (block.max() >= largest for _, y in source.parts.values() for block in blocks_of(y))
    return whole.names != source.names or not any(known)


def _combined(
    path: Path,
    arrays: Mapping[Key, NDArray],
    notes: list[str],
    task: Task | None,
    in_file: Mapping[Key, str],
    has_arrays: bool,
) -> Source:
    """Validate the sample and label arrays, and convert the labels to targets or to classes common to all splits."""
    parts = list(dict.fromkeys(part for part, _ in arrays))
    where = {part: str(path) if part == ALL else f"{path}: {part}" for part in parts}
    what = {key: f"{where[key[0]]}: {text_files.printable(in_file[key])}" for key in arrays}
    label = text_files.printable(in_file[parts[0], "y"])
    samples = {part: _samples(what[part, "x"], arrays[part, "x"], has_arrays) for part in parts}
    if len({x.shape[1:] for x in samples.values()}) > 1:
        shapes = " and ".join(f"{part} {x.shape[1:]}" for part, x in samples.items())
        raise DataError(f"{path}: the samples have different shapes: {shapes}")
    if has_arrays:
        first = arrays[parts[0], "y"]
        task = task or (REGRESSION if any(arrays[part, "y"].dtype.kind in "fc" for part in parts) else CLASSIFICATION)
        targets = {
            part: _array_targets(what[part, "y"], arrays[part, "y"], (samples[part].shape[0], *first.shape[1:]), task)
            for part in parts
        }
        return Source({part: (samples[part], targets[part]) for part in parts}, notes=notes)
    given = [_labels(what[part, "y"], arrays[part, "y"], arrays[part, "x"].shape, in_file[part, "x"]) for part in parts]
    if any(math.prod(arrays[part, "y"].shape) > samples[part].shape[0] for part in parts):
        notes = [*notes, "the labels are one-hot; the position of the 1 is the class"]
    y, names = np.concatenate(given), list[str]()
    are_whole = y.dtype.kind != "f" or labels.is_class_number(y).all()
    if task == REGRESSION or not (task or are_whole):
        if y.dtype.kind in "SU":
            raise DataError(f"{path}: {label} is text, but regression needs numbers")
        y = y.astype(np.float64)
        notes = [
            *notes,
            f"{label} is a target for regression, {'as requested' if task else 'because it has fractions'} (--task)",
        ]
    else:
        y, names = labels.classes_of(y.astype(np.int64) if y.dtype.kind == "f" and are_whole else y)
        if not task:
            labels.require_classes(f"{path}: {label}", label, y, names)
        notes = [*notes, *labels.spelling_warnings(names)]
    by_part = np.split(y, np.cumsum([len(each) for each in given])[:-1])
    return Source({part: (samples[part], y) for part, y in zip(parts, by_part, strict=True)}, names, notes)


def _samples(what: str, x: NDArray, may_be_complex: bool) -> NDArray | StreamedArray:
    if not x.ndim or x.dtype.kind not in ("bfiuc" if may_be_complex else "bfiu") or 0 in x.shape:
        raise DataError(f"{what} is {x.dtype} {x.shape}; samples must be real numbers with shape [n, ...]")
    checked = _checked(what, x.view(np.uint8) if x.dtype.kind == "b" else x, "samples")
    if x.ndim > 1:
        return checked
    return StreamedArray(
        (len(x), 1),
        checked.dtype,
        lambda: (block[:, np.newaxis] for block in blocks_of(checked)),
        rows=lambda rows: checked[rows][:, np.newaxis],
    )


def _checked(what: str, values: Any, role: str) -> NDArray | StreamedArray:
    """Return `values` if they are finite. If they are in a file, return a stream that checks each block."""
    check_size(what, values.shape)
    if values.dtype.kind not in "fc":
        return values

    def blocks() -> Iterator[NDArray]:
        first = 0
        for block in blocks_of(values):
            check_finite(what, block, first, role)
            first += len(block)
            yield block

    def rows(rows: slice) -> NDArray:
        block = values[rows]
        check_finite(what, block, rows.start, role)
        return block

    if not isinstance(values, np.ndarray):
        return StreamedArray(values.shape, values.dtype, blocks, rows=rows)
    deque(blocks(), maxlen=0)
    return values


def _is_one_hot(y: NDArray) -> bool:
    if y.ndim != 2 or y.dtype.kind not in "bfiu":
        return False
    return all(np.isin(block, (0, 1)).all() and (block.sum(1) == 1).all() for block in blocks_of(y))


def _is_array_valued(y: NDArray) -> bool:
    """Return whether `y` has an array of numbers for each sample that is not just a way to write one label."""
    if y.ndim < 2 or 0 in y.shape or y.dtype.kind not in "bfiuc":
        return False
    return y.dtype.kind == "c" or not (y.shape[1:] == (1,) or _is_one_hot(y))


def _array_targets(what: str, y: NDArray, shape: tuple[int, ...], task: Task) -> StreamedArray:
    """Validate array-valued targets. They keep their dtype unless it contradicts the task."""
    if y.shape != shape or y.dtype.kind not in "bfiuc":
        raise DataError(f"{what} is {y.dtype} {y.shape}; one target for each sample needs numbers of shape {shape}")
    checked = _checked(what, y, "targets")
    dtype = y.dtype
    if task == REGRESSION and dtype.kind not in "fc":
        dtype = np.result_type(dtype, np.float32)
    elif task == CLASSIFICATION and dtype.kind in "fc":
        if dtype.kind == "c" or not all(labels.is_class_number(block).all() for block in blocks_of(checked)):
            raise DataError(f"{what} does not hold whole numbers, so it has no classes; give --task {REGRESSION}")
        dtype = np.dtype(np.int64)
    return converted(checked, dtype)


def _labels(what: str, y: NDArray, x_shape: tuple[int, ...], x_name: str) -> NDArray:
    """Return labels [n] as numbers, booleans or text. A column [n, 1] and one-hot rows [n, classes] are accepted."""
    if y.shape == (x_shape[0], 1):
        y = y[:][:, 0]  # a file gives only whole rows
    elif _is_one_hot(y):
        y = y[:].argmax(1)
    if y.shape != x_shape[:1]:
        raise DataError(f"{what} is {y.shape}, but {x_name} is {x_shape}; there must be one label for each sample")
    if y.dtype.kind not in "bfiuSU":
        raise DataError(f"{what} is {y.dtype}; labels must be numbers or text")
    if y.dtype.kind == "f" and (odd := np.flatnonzero(~(np.abs(y) <= LARGEST_FLOAT))).size:
        raise DataError(f"{what}[{odd[0]}] is {y[odd[0]]}; labels must be finite in float32")
    return y.astype(np.int64) if y.dtype.kind == "f" and labels.is_class_number(y).all() else y
