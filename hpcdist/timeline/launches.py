"""Read a folder's files, and sort them into the launches that have written them."""

from __future__ import annotations

import json
import math
import os
import re
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil

from hpcdist.timeline.migration import launch_of
from hpcdist.util.recorder import FORMAT_VERSION, Marker, RankRecord

FILE_NAME = re.compile(r"rank-\d+(\.\d+)?\.npz")
CLOCKS_APART_NS = 60 * 10**9  # the most by which the wall clocks of two hosts are taken to differ


class RankFile(NamedTuple):
    """A rank's file.

    Attributes:
        record: Its header, without the events.
        process: The marker that its process has or had.
    """

    path: Path
    record: RankRecord
    process: Marker

    def read(self) -> RankRecord:
        """Return the record with its events. Raise ValueError if the file is damaged."""
        with _opened(self.path) as arrays:  # a running job may have written it again
            return _header(arrays)._replace(events=arrays["events"].reshape(-1, 5))


class Launch:
    """The files of one launch.

    Attributes:
        files: By rank. A launch that has left only markers has none.
        unended: The ranks that have left a marker, and so no record of their end.
        size: The number of its ranks, with those that have left no file.
        last_write: The wall clock of its latest record, or 0.
        is_living_script: Whether it is one process that still runs on this host, such as the caller of the command.
    """

    def __init__(self, first: Marker) -> None:
        self.files: dict[int, RankFile] = {}
        self.unended: set[int] = set()
        self.size = first.size
        self.began = first.began
        self.last_write = 0
        self.is_living_script = False
        self._id = first.launch
        self._first_end = math.inf
        self._first_ends: dict[str, int] = {}  # by host

    def takes(self, process: Marker) -> bool:
        """Return whether `process` can be a further rank. IDs may repeat, but all ranks begin before any has ended."""
        latest = self._first_ends.get(process.host, self._first_end + CLOCKS_APART_NS)
        is_like = (process.launch, process.size) == (self._id, self.size)
        is_known = process.rank in self.files or process.rank in self.unended
        return is_like and not is_known and process.began <= latest

    def add(self, file: RankFile) -> None:
        """Make `file` one of these."""
        record = file.record
        self.files[record.rank] = file
        self.began = self.began or record.wall
        self.last_write = max(self.last_write, record.wall)
        self._first_end = min(self._first_end, record.wall)
        self._first_ends[record.host] = min(self._first_ends.get(record.host, record.wall), record.wall)


def launches_in(folder: Path, warn: Callable[[str], object]) -> list[Launch]:
    """Return the launches that have files in `folder`, the oldest first. Call `warn` for each unreadable file."""
    files = []
    markers = []
    for path in sorted(folder.iterdir()):
        if marker := Marker.parse(path.name):
            markers.append(marker)
        elif FILE_NAME.fullmatch(path.name):
            try:
                files.append(_rank_file(path))
            except ValueError as error:
                warn(str(error))
    launches: list[Launch] = []
    launch_of: dict[Marker, Launch] = {}
    for file in sorted(files, key=lambda file: file.process.began):
        launch = launch_of[file.process] = _join(launches, file.process)
        launch.add(file)
    # Markers come last and the newest first, because they have no end that would keep a later launch's ranks out.
    for marker in sorted(markers, key=lambda marker: -marker.began):
        launch = launch_of.get(marker) or _join(launches, marker)
        launch.unended.add(marker.rank)
        launch.is_living_script = marker.size == 1 and _is_alive(marker, folder)
    return sorted(launches, key=lambda launch: launch.began)


def _is_alive(marker: Marker, folder: Path) -> bool:
    try:
        process = psutil.Process(int((folder / marker.name).read_text()))
        is_same = process.create_time() < marker.began / 1e9 + 2  # IDs are reused, and the time of boot is rounded
        return is_same and marker.host == os.uname().nodename and process.status() != psutil.STATUS_ZOMBIE
    except (OSError, ValueError, OverflowError, psutil.Error):
        return False


def _join(launches: list[Launch], process: Marker) -> Launch:
    """Return the launch that takes `process` and began nearest to it. If there is none, append one."""
    fitting = [launch for launch in launches if launch.takes(process)]
    if not fitting:
        launches.append(Launch(process))
    return min(reversed(fitting), key=lambda launch: abs(launch.began - process.began), default=launches[-1])


class _LaterFormatError(Exception):
    pass


@contextmanager
def _opened(path: Path) -> Iterator[Any]:
    """Yield a file's arrays. Raise ValueError if the block finds them damaged, or of a later format."""
    try:
        with path.open("rb") as file, np.load(file) as arrays:
            yield arrays
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    except (
        ValueError,
        KeyError,
        TypeError,
        AttributeError,
        EOFError,
        NotImplementedError,
        zipfile.BadZipFile,
    ) as error:
        raise ValueError(f"{path} is damaged, or is not the record of a timeline") from error
    except _LaterFormatError as error:
        raise ValueError(f"{path} has the format {error}; upgrade hpcdist to read it") from None


def _header(arrays: Any) -> RankRecord:
    header = json.loads(str(arrays["header"]))
    if (version := header.pop("version")) != FORMAT_VERSION:
        raise _LaterFormatError(version)
    return RankRecord(**header, events=None)


def _rank_file(path: Path) -> RankFile:
    with _opened(path) as arrays:
        record = _header(arrays)
        began, digest = launch_of(arrays)
        return RankFile(path, record, Marker(record.rank, record.size, began, digest, record.host))
