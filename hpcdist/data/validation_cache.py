"""Remember that a large data file has been validated, so that a resumed or repeated run need not read all of it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from xxhash import xxh3_128_hexdigest

from hpcdist.data.dataset import BlockSummary, Dataset
from hpcdist.util.atomic_files import write_text
from hpcdist.util.caches import cached_file, is_trusted, user_cache, why_unwritable
from hpcdist.util.storage import patiently

SMALLEST = 4 << 20  # bytes; a smaller file is validated each time
COARSE_CLOCK = 2.0  # seconds; some file systems round times, so a very new file can change without showing it


def entry_for(data: Dataset) -> Path | None:
    """Return the cache file for the present contents of the data file, or None if they are not to be cached.

    Call this before the validation, so that a change during it leads to another entry.
    """
    try:
        status = patiently(data.path.stat)
        files = status, *data.sources.values()
        is_too_new = any(file.st_mtime_ns % 10**9 == 0 and time.time() - file.st_mtime < COARSE_CLOCK for file in files)
        if status.st_size < SMALLEST or is_too_new or data.identity[1:3] != (status.st_size, status.st_mtime_ns):
            return None
        key = data.path.resolve(), data.identity, data.form, data.blocks()
        return user_cache() / "validated" / f"{xxh3_128_hexdigest(repr(key).encode())}.json"
    except OSError:
        return None


def load(entry: Path | None) -> Sequence[BlockSummary]:
    """Return the stored result of each block, or nothing."""
    with suppress(OSError, msgspec.DecodeError):
        if entry and is_trusted(patiently(entry.stat)):
            return msgspec.json.decode(patiently(entry.read_bytes), type=list[BlockSummary])
    return ()


def store(entry: Path | None, summaries: Sequence[BlockSummary]) -> None:
    """Store the result of each block. If the cache cannot be written, the next run validates the file again."""
    with suppress(OSError):
        if entry and not why_unwritable(entry.parent):
            cached_file(entry, lambda draft: write_text(draft, msgspec.json.encode(summaries).decode()), load)
