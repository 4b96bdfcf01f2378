"""The contiguous copy of an HDF5 file that one launch trains on.

Its writer holds a lock on it until it is deleted. A copy without a lock is therefore one that a killed launch has left.
"""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from hpcdist.checkpoint.fence import acquired
from hpcdist.data import importing
from hpcdist.data.files import COPY_NAME
from hpcdist.data.importing import FileContents
from hpcdist.data.validation import CopiedSamples
from hpcdist.util.atomic_files import DIGITS
from hpcdist.util.caches import why_unwritable
from hpcdist.util.shutdown import CLEANUPS
from hpcdist.util.sizes import format_bytes
from hpcdist.util.storage import NO_SPACE, exists, make_folder

LIMIT = 2 << 30  # bytes


class NoCopyError(Exception):
    """A copy cannot be made or used. The message is a clause that says why."""


def excess(nbytes: int) -> str:
    """Return a clause that says that a copy of `nbytes` is above the limit, or "" if it is not."""
    if nbytes <= LIMIT:
        return ""
    return f"its {format_bytes(nbytes)} exceed the {format_bytes(LIMIT)} for an automatic copy"


def new_path(folder: Path) -> Path:
    """Return a name in `folder` that no other launch uses."""
    return folder / COPY_NAME.format(os.urandom(DIGITS // 2).hex())


class Copy:
    """One rank's handle on the copy at `path`. Rank 0 writes the file, and any rank that ends the job deletes it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._absolute = path.absolute()  # the user's code may change the working directory
        self._descriptor: int | None = None
        self._new_folders: list[Path] = []
        CLEANUPS.add(self.remove)

    def prepare(self) -> None:
        """Create the folder, or raise `NoCopyError` if it cannot be written."""
        if error := why_unwritable(self.path.parent):
            raise NoCopyError(f"{self.path.parent} cannot be written ({error.strerror})")
        self._new_folders += takewhile(lambda folder: not exists(folder), self._absolute.parents)
        make_folder(self.path.parent)

    def write(self, contents: FileContents) -> None:
        """Write the file, which only its owner may read, or raise `NoCopyError` if there is no space."""
        folder = self.path.parent
        nbytes = contents.layout.nbytes
        self._delete_file()  # of an attempt that met an outage
        if 2 * nbytes > (free := shutil.disk_usage(folder).free):  # the checkpoints may need the same space
            raise NoCopyError(f"a copy takes {format_bytes(nbytes)} of the {format_bytes(free)} free in {folder}")
        self.samples = CopiedSamples(contents.arrays)
        try:
            self._descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
            with suppress(OSError):  # without locks, no other launch can take the file for abandoned either
                acquired(self._descriptor, folder)
            with open(self._descriptor, "wb", closefd=False) as file:
                importing.write_to(file, contents, f"copying the samples to {folder}", self.samples)
            return os.fsync(self._descriptor)  # other nodes read it next, and NFS reports a full quota only here
        except OSError as error:
            if error.errno not in (*NO_SPACE, errno.EFBIG, errno.ENOENT):
                raise
            reason = error.strerror
        raise NoCopyError(f"{folder} cannot be written ({reason})")  # without a cause, for which it would be retried

    def remove(self) -> None:
        """Delete the file, and the folders that were created for it and are still empty."""
        CLEANUPS.discard(self.remove)
        self._delete_file()
        with suppress(OSError):
            for folder in self._new_folders:
                folder.rmdir()

    def _delete_file(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:  # first, because NFS only renames a file that is open
            with suppress(OSError):
                os.close(descriptor)
        with suppress(OSError):  # after an outage, the next launch deletes it
            self._absolute.unlink()
