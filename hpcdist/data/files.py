"""Access data files so that an outage of the storage is an `OSError`, and never looks like a missing or damaged file.

`glob` and `h5py.is_hdf5` hide such errors.

The arrays of a file may be virtual datasets or external links; `hpcdist data import` follows only links such as
`train/x`. On every rank, each source file takes 0.6 MiB, a file descriptor, and one `stat` per batch.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath

import h5py

from hpcdist.checkpoint.fence import acquired
from hpcdist.checkpoint.hdf5 import open_hdf5
from hpcdist.data.chunks import Chunking, missing_filters, require_filters
from hpcdist.util.atomic_files import DIGITS, opened
from hpcdist.util.caches import protect
from hpcdist.util.paths import GivenPath, as_given
from hpcdist.util.storage import TRANSIENT, error_number, exists, is_file, matching, retried, stamp
from hpcdist.util.text_files import printable, suffix_of

HDF5_SUFFIXES = (".h5", ".hdf5", ".hdf")
HDF5_SIGNATURE = b"\x89HDF\r\n\x1a\n"
SMALLEST_USER_BLOCK = 512  # bytes; the signature may follow a block of this size times a power of two
SPARE_DESCRIPTORS = 512
MOST_LINKS = 64  # a longer chain of links and virtual datasets is taken for a cycle
PROBES = 16  # places in a file that are compared if only its ctime has changed
PROBE_BYTES = 512
COPY_NAME = "data-copy-{}.h5"  # with random digits; see `data.copies`

Checked = Mapping[tuple[str, str, int, int], Chunking]  # by a source's file, dataset, size and modification time


def raise_if_outage(error: BaseException, path: Path) -> None:
    """Raise `OSError` if a transient storage error has caused `error`, however a library has wrapped it."""
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in chain:
        if (number := error_number(cause)) in TRANSIENT:
            raise OSError(number, os.strerror(number), getattr(cause, "filename", None) or str(path)) from error
        chain.append(cause)
        cause = cause.__cause__ or cause.__context__


@contextmanager
def naming_errors(where: str) -> Iterator[None]:
    """Add `where` to an error of HDF5 that has no cause in the system, such as a source that is too short."""
    try:
        yield
    except OSError as error:
        if error_number(error) or isinstance(error, FileChangedError):
            raise
        raise OSError(f"{where} cannot be read: {error}") from error


def below(folder: Path) -> Iterator[Path]:
    """Yield everything in `folder` and its permitted subfolders, without following links."""
    with suppress(PermissionError):
        for path in folder.iterdir():
            yield path
            if stat.S_ISDIR(path.lstat().st_mode):
                yield from below(path)


@retried
def is_hdf5(path: Path) -> bool:
    """Return whether `path` is an HDF5 file."""
    if not is_file(path):
        return False
    offset = 0
    with open(path, "rb", buffering=0) as file:
        while start := os.pread(file.fileno(), len(HDF5_SIGNATURE), offset):
            if start == HDF5_SIGNATURE:
                return True
            offset = max(SMALLEST_USER_BLOCK, 2 * offset)
    return False


def needs_import(path: Path) -> bool:
    """Return whether `path` exists and is something other than an HDF5 file."""
    return exists(path) and suffix_of(path) not in HDF5_SUFFIXES and not is_hdf5(path)


def import_command(path: Path, is_regression: bool = False) -> str:
    """Return the command that imports `path` by hand."""
    return f"hpcdist data import {shlex.quote(str(path))}{' --task regression' if is_regression else ''} -o NEW.h5"


def open_file(path: Path, cache: int = 0) -> h5py.File:
    """Act like `open_hdf5`. Unlike HDF5's own error, the message of an `OSError` always names the file."""
    try:
        return open_hdf5(path, cache)
    except OSError as error:
        raise_if_outage(error, path)
        raise OSError(f"{path} cannot be read as an HDF5 file, or is still being written: {error}") from error


def remove_abandoned_copies(folder: Path) -> None:
    """Delete the automatic copies that killed launches have left in `folder`. An empty one may not be locked yet."""
    for path in matching(folder, COPY_NAME.format("[0-9a-f]" * DIGITS)):
        protect(path)  # earlier releases gave it the mode of its source
        with suppress(OSError), opened(path, os.O_RDWR) as descriptor:
            if os.fstat(descriptor).st_size and acquired(descriptor, folder):
                path.unlink()


def close_file(file: h5py.File) -> None:
    """Close a read-only HDF5 file, even during an outage."""
    if (
        file
        and file.id.get_access_plist().get_driver() == h5py.h5fd.LOG
        and h5py.h5f.get_obj_count(file.id, h5py.h5f.OBJ_FILE) == 1
    ):
        # HDF5 keeps a half-closed file if `close` fails. `dup2` closes the descriptor and ignores errors.
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), file.id.get_vfd_handle(), inheritable=False)
    file.close()


class FileChangedError(OSError):
    """A file has changed while it was open, so what has just been read may be anything."""

    @classmethod
    def of(cls, path: Path) -> FileChangedError:
        """Return the error for the file `path`."""
        advice = "leave it as it is while it is in use, and write new data under another name"
        return cls(f"{as_given(str(path))} has changed since it was opened; {advice}")


class FileWatch:
    """Notices that the files behind open datasets have been written to. Call `check` after each read.

    A file that HDF5 holds open may be renamed, replaced or deleted. The sources of virtual datasets and external
    storage must keep their names, because HDF5 opens them only when it needs them.

    Args:
        file: The open file.
        arrays: Its datasets that will be read.
        status: That of `file` from before it was opened.
        sources: The `status` of `SourceFiles`.
    """

    def __init__(
        self,
        file: h5py.File,
        arrays: Sequence[h5py.Dataset],
        status: os.stat_result,
        sources: Mapping[Path, os.stat_result],
    ) -> None:
        self._files = [_WatchedFile(Path(file.filename), status, file.id.get_vfd_handle())]
        descriptors = {}
        if sources and not any(array.is_virtual or array.external for array in arrays):
            handles = (array.file.id.get_vfd_handle() for array in arrays)
            descriptors = {stamp(os.fstat(handle))[:3]: handle for handle in handles}
        self._files += [_WatchedFile(path, known, descriptors.get(stamp(known)[:3])) for path, known in sources.items()]

    def check(self) -> None:
        """Raise `FileChangedError` if a file has changed. A writer sets the file's times before its contents."""
        for file in self._files:
            if file.has_changed():
                raise FileChangedError.of(file.path)


class _WatchedFile:
    def __init__(self, path: Path, status: os.stat_result, descriptor: int | None) -> None:
        self.path = path
        self._target = str(path.absolute()) if descriptor is None else descriptor  # user code may change the folder
        self._status = status
        self._probes = None if descriptor is None else self._probe(descriptor)

    def _probe(self, descriptor: int) -> list[bytes]:
        return [os.pread(descriptor, PROBE_BYTES, self._status.st_size * part // PROBES) for part in range(PROBES)]

    def has_changed(self) -> bool:
        try:
            now = os.stat(self._target)
        except (FileNotFoundError, NotADirectoryError):
            return True
        if (now.st_size, now.st_mtime_ns) != (self._status.st_size, self._status.st_mtime_ns):
            return True
        if isinstance(self._target, str):
            return now.st_ino != self._status.st_ino
        # `cp -p` may restore the mtime, but a rename or chmod changes the ctime too.
        if now.st_ctime_ns != self._status.st_ctime_ns and self._probe(self._target) != self._probes:
            return True
        self._status = now
        return False


class SourceFiles:
    """The other files that hold datasets of `file`, through virtual datasets, external links or external storage.

    HDF5 itself returns fill values for a source that it cannot open.

    Args:
        file: The open file.
        names: The names of its datasets.
        checked: The attribute `checked` of an earlier search. These sources are not opened again.

    Attributes:
        status: That of each of these files, by its path.
        chunking: That of each of the datasets `names`.
        checked: The sources that exist, and refer to no further file.

    Raises:
        OSError: One of the datasets lacks a source or a filter. The message names it.
    """

    def __init__(self, file: h5py.File, names: Iterable[str], checked: Checked | None = None) -> None:
        self.status: dict[Path, os.stat_result] = {}
        self.chunking: dict[str, Chunking] = {}
        self.checked = dict(checked or {})
        self._entered: dict[tuple[str, str], Chunking] = {}
        self._references = 0
        for name in names:
            self._where = f"{file.filename}: {name}"
            self.chunking[name] = self._follow(file, name, 0)
        if self._entered:
            self._reserve_descriptors(file)

    def _reserve_descriptors(self, file: h5py.File) -> None:
        """Raise the limit on open files, because HDF5 keeps all sources open."""
        from hpcdist.util.host.open_files import allow_open_files

        present = [os.path.realpath(path) for path in Path("/proc/self/fd").glob("*")]
        needed = len(present) + len({os.path.realpath(path) for path, _ in self._entered} - {*present})
        if allow_open_files(needed + SPARE_DESCRIPTORS) < needed:
            raise OSError(f"{file.filename} and its sources need at least {needed} open files; raise `ulimit -Hn`")

    def _missing(self, source: str) -> OSError:
        return OSError(as_given(f"{self._where} needs {printable(source)}"))

    def _follow(self, file: h5py.File, name: str, depth: int) -> Chunking:
        if depth > MOST_LINKS:
            raise self._missing(f"{name} in {file.filename}, which refers to itself")
        parts = PurePosixPath("/", name).parts
        for end in range(2, len(parts) + 1):
            link = file.get(os.path.join(*parts[:end]), getlink=True)
            if isinstance(link, h5py.ExternalLink):
                path = self._find(file, link.filename, os.environ.get("HDF5_EXT_PREFIX", ""))
                return self._enter(path, os.path.join(link.path, *parts[end:]), depth)
            if isinstance(link, h5py.SoftLink):
                return self._follow(file, os.path.join(*parts[: end - 1], link.path, *parts[end:]), depth + 1)
        if name not in file:
            if depth:  # otherwise the caller knows better what to advise
                raise self._missing(f"the dataset {name} in {file.filename}, which has none of that name")
        elif isinstance(array := file[name], h5py.Dataset):
            return self._follow_storage(file, array, depth)
        return Chunking()

    def _follow_storage(self, file: h5py.File, array: h5py.Dataset, depth: int) -> Chunking:
        if array.is_virtual:
            sources = []
            for _, first_row, file_name, name in virtual_sources(array):
                if file_name == ".":
                    sources.append((first_row, self._follow(file, name, depth + 1)))
                else:
                    path = self._find(file, file_name, _virtual_prefixes(array))
                    sources.append((first_row, self._enter(path, name, depth)))
            return Chunking.of_sources(sources, array.ndim)
        remaining = (array.size or 0) * array.id.get_type().get_size()
        for file_name, offset, size in array.external or ():
            if used := min(size, remaining):
                self._references += 1
                path = Path(os.fsdecode(array.id.get_access_plist().get_efile_prefix()), file_name)
                if not is_file(path) or self.status.setdefault(path, path.stat()).st_size < offset + used:
                    raise self._missing(f"{offset + used} bytes in {path}, which is missing or shorter; restore it")
            remaining -= used
        chunking = Chunking.of(array)
        require_filters(array, chunking)
        return chunking

    def _find(self, file: h5py.File, name: str, prefixes: str) -> Path:
        if path := _search(file, name, prefixes):
            return path
        folder = GivenPath(as_given(file.filename)).parent
        raise self._missing(f"the file {name}, which was not found; restore it as {folder / name}")

    def _enter(self, path: Path, name: str, depth: int) -> Chunking:
        self._references += 1
        if (str(path), name) not in self._entered:
            status = self.status[path] = path.stat()
            key = str(path), name, status.st_size, status.st_mtime_ns
            if chunking := self.checked.get(key):
                missing_filters(chunking.filters)
            else:
                references = self._references
                with open_file(path) as source:  # `close_file` would break a virtual dataset that shares the descriptor
                    chunking = self._follow(source, name, depth + 1)
                if references == self._references:
                    self.checked[key] = chunking
            self._entered[str(path), name] = chunking
        return self._entered[str(path), name]


def _search(file: h5py.File, name: str, prefixes: str) -> Path | None:
    """Search for a file in the order of HDF5, which tries only the last part of an absolute name that fails."""
    own = GivenPath(as_given(file.filename))
    folders = [Path(prefix) for prefix in prefixes.split(":") if prefix]
    folders += [own.parent, Path(), own.resolve().parent]
    paths = [folder / name for folder in folders]
    if os.path.isabs(name):
        paths = [Path(name), *(folder / Path(name).name for folder in folders)]
    return next(filter(is_file, paths), None)


def _virtual_prefixes(array: h5py.Dataset) -> str:
    expanded = array.id.get_access_plist().get_virtual_prefix()  # that of the environment, with ${ORIGIN} filled in
    return f"{os.environ.get('HDF5_VDS_PREFIX', '')}:{os.fsdecode(expanded)}"


def find_virtual_source(array: h5py.Dataset, name: str) -> Path:
    """Return the path of the source file that a virtual dataset calls `name`."""
    if name == ".":
        return Path(array.file.filename)
    return _search(array.file, name, _virtual_prefixes(array)) or Path(name)


def virtual_sources(array: h5py.Dataset) -> Iterator[tuple[int, int, str, str]]:
    """Yield each source's mapping number, first row, file and dataset. In a pattern, %b is the number of a block."""
    layout = array.id.get_create_plist()
    for index in range(layout.get_virtual_count()):
        space = layout.get_virtual_vspace(index)
        names = layout.get_virtual_filename(index), layout.get_virtual_dsetname(index)
        first_rows = [] if space.get_select_type() == h5py.h5s.SEL_NONE else [0]
        if space.get_select_type() == h5py.h5s.SEL_HYPERSLABS and space.is_regular_hyperslab():
            starts, strides, counts, _ = space.get_regular_hyperslab()
            first_rows = [starts[0]]
            for axis, count in enumerate(counts):
                if count == h5py.h5s.UNLIMITED and "%b" in "".join(names):
                    places = range(starts[axis], array.shape[axis], strides[axis])
                    first_rows = [starts[0]] * len(places) if axis else [*places]
        for block, first_row in enumerate(first_rows):
            file_name, name = (_filled_in(pattern, block) for pattern in names)
            yield index, first_row, file_name, name


def _filled_in(pattern: str, block: int) -> str:
    return "%".join(part.replace("%b", str(block)) for part in pattern.split("%%"))
