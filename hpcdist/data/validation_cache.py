"""Remember what was found by reading large data files, so that a resumed or repeated run need not read them again.

A file is recognised by its path, inode, size, modification time and change time.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from xxhash import xxh3_128_hexdigest

from hpcdist.data.dataset import BlockSummary, Dataset
from hpcdist.data.validation import apply_summaries, blocks_of, validate_all
from hpcdist.util.atomic_files import write_text
from hpcdist.util.caches import cached_file, is_trusted, protect_cache, user_cache, why_unwritable
from hpcdist.util.notes import log_once
from hpcdist.util.storage import patiently, resolved, stamp

logger = logging.getLogger(__name__)

SMALLEST = 4 << 20  # bytes; smaller data is read each time
COARSE_CLOCK = 2.0  # seconds; some file systems round times, so a very new file can change without showing it


def _is_too_new(status: os.stat_result) -> bool:
    return status.st_ctime_ns % 10**9 == 0 and time.time() - status.st_ctime < COARSE_CLOCK


def _entry(key: object, files: Sequence[os.stat_result]) -> Path | None:
    if sum(file.st_size for file in files) < SMALLEST or any(map(_is_too_new, files)):
        return None
    return user_cache() / "validated" / f"{xxh3_128_hexdigest(repr(key).encode())}.json"


def entry_for(data: Dataset) -> Path | None:
    """Return the cache file for the present contents of the data file, or None if they are not to be cached.

    Call this before the validation, so that a change during it leads to another entry.
    """
    with suppress(OSError):
        protect_cache(user_cache())  # also for a run that stores nothing there
    if data.file.copy:  # it lasts for one launch, and its source may be another node's file of this name
        return None
    try:
        status = patiently(data.path.stat)
        if data.file.identity[:4] != stamp(status):
            return None
        key = data.path.resolve(), data.file.identity, data.file.reading, data.form, blocks_of(data)
        return _entry(key, [status, *data.file.sources.values()])
    except OSError:
        return None


def load(entry: Path | None) -> Sequence[BlockSummary]:
    """Return the stored result of each block, or nothing."""
    with suppress(OSError, msgspec.DecodeError):
        if entry and is_trusted(patiently(entry.stat)):
            return msgspec.json.decode(patiently(entry.read_bytes), type=list[BlockSummary])
    return ()


def store(entry: Path | None, summaries: Sequence[BlockSummary]) -> None:
    """Store the result of each block. If the cache cannot be written, warn that the next run reads the data again."""
    if entry is None:
        return
    try:
        if refusal := why_unwritable(entry.parent):
            raise refusal
        cached_file(entry, lambda draft: write_text(draft, msgspec.json.encode(summaries).decode()), load)
    except OSError as error:
        problem = f"cannot write {entry.parent} ({error.strerror})"
        log_once(logger, f"hpcdist: {problem}, so each launch reads all the data again; see XDG_CACHE_HOME")


def validate(data: Dataset) -> None:
    """Act like `validate_all`, unless the result is in the cache."""
    entry = entry_for(data)
    if known := load(entry):
        apply_summaries(data, known)
    else:
        validate_all(data)
        store(entry, data.found)


def remembered_digest(paths: Sequence[Path], key: object, compute: Callable[[], str]) -> str:
    """Return the result of `compute`, which depends on the contents of the files `paths` and on `key`."""
    files = [path.stat() for path in paths]
    entry = None
    with suppress(OSError):  # there is no cache
        entry = _entry(ascii(([*map(resolved, paths)], [*map(stamp, files)], key)), files)
    if known := load(entry):
        return known[0].digest
    digest = compute()
    store(entry, [BlockSummary(digest, 0)])
    return digest
