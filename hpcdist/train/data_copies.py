"""Give all ranks a contiguous copy of an HDF5 file that cannot be shuffled cheaply, or that needs an import.

A launch without its copy reads the file itself in the same order, unless that would be far too slow.

Without a copy, a launch refuses compressed samples above 256 MiB with more than 8 in a chunk, and a file above 2 GiB
that needs an import. A training set of up to 64 MiB is not copied for its chunks. A copy needs twice its size in a
folder that all nodes see: beside the checkpoints, or in a study's folder. After a kill, the next launch there deletes
it.

`hpcdist evaluate` reads the run's file itself, unless that needs an import and is large or not on all nodes. It imports
such a file, or another that `--data` names, into the user's cache.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TypeVar

from mpi4py import MPI

from hpcdist.checkpoint.visibility import outsiders_of
from hpcdist.data import copies, hdf5_arrays, importing
from hpcdist.data.copies import Copy, NoCopyError
from hpcdist.data.data_file import CACHE
from hpcdist.data.dataset import Dataset
from hpcdist.data.files import import_command
from hpcdist.data.imported import ImportedDataset
from hpcdist.data.importing import FileContents
from hpcdist.data.tables.table_options import TableOptions
from hpcdist.data.validation import blocks_of, validate_blocks
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import on_all, on_root
from hpcdist.mpi.world import topology_of
from hpcdist.util.attribute_cache import refresh_name
from hpcdist.util.notes import log_once
from hpcdist.util.sizes import format_bytes
from hpcdist.util.storage import is_file, patiently, retried

logger = logging.getLogger(__name__)

IMPORTED = "its datasets have other names or packed values"

T = TypeVar("T")
FolderCheck = Callable[[Path], None]  # raises `ValueError` if the run must not read from a folder


def read_from_copy(comm: MPI.Intracomm, data: Dataset, folder: Path, check_folder: FolderCheck) -> None:
    """Make `data` read from a new copy, which lasts until it is closed, if one can be made. Collective.

    Args:
        comm: All ranks.
        data: A data set whose layout is costly.
        folder: The folder for the copy.
        check_folder: The check of that folder on each rank.
    """
    contents = FileContents(
        {f"{split}/{name}": data.file.rows(split, name) for split in data.sizes for name in "xy"}, {}
    )
    try:
        if excess := on_root(comm, lambda: copies.excess(contents.layout.nbytes)):
            raise NoCopyError(excess)
        copy = _written(comm, lambda: contents, folder, check_folder)
    except NoCopyError as error:
        _do_without_copy(comm, data, data.file.harm, str(error))
        return
    _hand_over(comm, copy, data, "its chunks cannot be shuffled cheaply")
    on_all(comm, lambda: data.file.read_from(copy.path))
    _finish_check(comm, copy, data)


def open_imported(
    comm: MPI.Intracomm, source: Path, options: TableOptions, folder: Path | None, check_folder: FolderCheck
) -> Dataset:
    """Import an HDF5 file, through a new copy in `folder` if one is given and has space. Collective.

    Raises:
        AgreedError: On all ranks, if the file holds no data set, or its copy would exceed the limit.
    """
    if folder is None:
        return on_all(comm, lambda: ImportedDataset(source, options))
    try:
        copy = _written(comm, partial(_import, source, options), folder, check_folder)
    except NoCopyError as error:
        data = on_all(comm, lambda: ImportedDataset(source, options))
        harm = f"{IMPORTED}, so each sample is imported whenever it is read, which is slow"
        _do_without_copy(comm, data, lambda: harm, str(error))
        return data
    with ExitStack() as on_error:
        on_error.callback(copy.remove)
        data = on_error.enter_context(on_all(comm, lambda: ImportedDataset(source, options, copy.path)))
        _finish_check(comm, copy, data)
        on_error.pop_all()
    _hand_over(comm, copy, data, IMPORTED)
    return data


def can_read_directly(comm: MPI.Intracomm, source: Path, options: TableOptions) -> bool:
    """Return whether all ranks see a file that needs an import, and it fits into the chunk cache. Collective."""
    is_small = on_root(comm, lambda: hdf5_arrays.chosen_bytes(source, options) <= CACHE)
    return is_small and all(comm.allgather(on_all(comm, lambda: _sees(source))))


def _import(source: Path, options: TableOptions) -> FileContents:
    def require_within_limit(nbytes: int) -> None:
        if excess := copies.excess(nbytes):
            raise AgreedError(
                f"{source} needs an import, because {IMPORTED}, but {excess}; run `{import_command(source)}`, and "
                "train on NEW.h5"
            )

    with importing.advising_import(source, options):
        require_within_limit(hdf5_arrays.chosen_bytes(source, options))  # before any sample is read
        contents = importing.contents_of_hdf5(source, options)
    require_within_limit(contents.layout.nbytes)
    return contents


def _written(
    comm: MPI.Intracomm, contents: Callable[[], FileContents], folder: Path, check_folder: FolderCheck
) -> Copy:
    """Write rank 0's `contents` into `folder`. Return the copy once all ranks see it, or raise `NoCopyError` on all."""
    if refusal := next(filter(None, comm.allgather(_refusal(check_folder, folder))), ""):
        raise NoCopyError(refusal)
    unshared = NoCopyError(f"not all nodes see {folder}")
    copy = Copy(on_root(comm, lambda: copies.new_path(folder)))
    try:
        _on_root(comm, copy.prepare)
        if outsiders_of(comm, folder, topology_of(comm)):
            raise unshared
        _on_root(comm, lambda: copy.write(contents()))
        if not all(comm.allgather(on_all(comm, lambda: _sees(copy.path)))):
            raise unshared
    except BaseException:
        copy.remove()
        raise
    return copy


def _finish_check(comm: MPI.Intracomm, copy: Copy, data: Dataset) -> None:
    """Set `data.found`. Rank 0 has checked the samples while it wrote `copy`, and now adds their labels. Collective."""
    data.found = tuple(on_root(comm, lambda: validate_blocks(data, blocks_of(data), copied=copy.samples)))


def _hand_over(comm: MPI.Intracomm, copy: Copy, data: Dataset, reason: str) -> None:
    """Let rank 0 delete `copy` when it closes `data`. Another rank may close its data set while the rest still read."""
    if comm.rank == 0:
        data.file.at_close = copy.remove
    size = on_root(comm, lambda: format_bytes(patiently(copy.path.stat).st_size))
    data.notes.insert(0, f"{data.path} is read from its copy {copy.path} ({size}), because {reason}")


def _on_root(comm: MPI.Intracomm, action: Callable[[], T]) -> T:
    """Act like `on_root`, but raise a `NoCopyError` as it is, on all ranks."""

    def attempt() -> T | NoCopyError:
        try:
            return patiently(action)
        except NoCopyError as error:
            return NoCopyError(*error.args)  # its traceback keeps the source open, and so fixes HDF5's cache for it

    result = on_root(comm, attempt)
    if isinstance(result, NoCopyError):
        raise result
    return result


@retried
def _sees(path: Path) -> bool:
    try:
        if not is_file(path):
            refresh_name(path)
        path.open("rb").close()
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return False
    return True


def _refusal(check_folder: FolderCheck, folder: Path) -> str:
    try:
        check_folder(folder)
    except ValueError as error:
        return str(error)
    return ""


def _do_without_copy(comm: MPI.Intracomm, data: Dataset, harm: Callable[[], str], reason: str) -> None:
    """Set the `shuffle_refusal` of `data`, or else warn once, although a launch may open its data set several times."""
    command = import_command(data.path, data.is_regression)
    if on_root(comm, lambda: data.file.is_too_slow):
        data.shuffle_refusal = (
            f"{data.path} has large compressed chunks, so each step would decompress much of the file. It is not "
            f"copied, because {reason}. Run `{command}`, and give NEW.h5 to --data"
        )
    elif comm.rank == 0:
        advice = f"To avoid this, run `{command}`, and start new runs on NEW.h5"
        log_once(logger, f"hpcdist: warning: {data.path}: {harm()}. It is not copied, because {reason}. {advice}")
