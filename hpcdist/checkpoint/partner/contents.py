"""The format of one shard file of an in-memory checkpoint: raw array rows, concatenated and checksummed in ranges."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint import layout
from hpcdist.checkpoint.host import in_host, raw
from hpcdist.checkpoint.layout import Manifest, Shapes, StoredPiece, digest, piece_nbytes, row_nbytes, rows_of
from hpcdist.checkpoint.part import WriterResult
from hpcdist.checkpoint.partition import Share
from hpcdist.checkpoint.reader import DamagedCheckpoint, read_at
from hpcdist.util.atomic_files import opened

Bytes = NDArray[np.uint8]


class ShardPiece(NamedTuple):
    """Rows [start, stop) of the array `name`, and the byte range `where` that they occupy in a shard file."""

    name: str
    start: int
    stop: int
    where: slice


def share_name(number: int, count: int) -> str:
    """Return the file name of shard `number` out of `count` shards."""
    return f"share-{number:04d}-of-{count:04d}"


def nbytes_of(share: Share, shapes: Shapes) -> int:
    """Return the size in bytes of a checkpoint shard. `share` maps array names to the shard's row ranges."""
    return sum((end - first) * row_nbytes(shapes[name]) for name, (first, end) in share.items())


def cut(share: Share, shapes: Shapes) -> Iterator[ShardPiece]:
    """Split a checkpoint shard into the row ranges that get one checksum each: at most 64 MiB, or one row.

    An array with zero rows gives one empty range.
    """
    at = 0
    for name, (first, end) in share.items():
        nbytes = row_nbytes(shapes[name])
        most = max(1, layout.PIECE // max(1, nbytes))
        for start in range(first, end, most) or [first]:
            stop = min(end, start + most)
            size = (stop - start) * nbytes
            yield ShardPiece(name, start, stop, slice(at, at + size))
            at += size


def fill(memory: Bytes, arrays: Mapping[str, NDArray], share: Share, shapes: Shapes) -> None:
    """Pack one checkpoint shard into the byte buffer `memory`. `share` gives the row range to take from each array."""
    for name, start, stop, where in cut(share, shapes):
        memory[where] = raw(np.ascontiguousarray(in_host(rows_of(arrays[name], start, stop))))


def describe(memory: Bytes, file: str, share: Share, shapes: Shapes) -> WriterResult:
    """Checksum the shard in the buffer `memory`, and return its size and row ranges for the checkpoint manifest."""
    pieces: dict[str, tuple[StoredPiece, ...]] = dict.fromkeys(share, ())
    for name, start, stop, where in cut(share, shapes):
        pieces[name] += (StoredPiece(file, start - share[name][0], start, stop, digest(memory[where])),)
    return WriterResult({file: memory.nbytes}, pieces)


def read(path: Path, manifest: Manifest, share: str, memory_of: Callable[[str, StoredPiece], Bytes | None]) -> None:
    """Read one shard file of an in-memory checkpoint, and verify its size and checksums.

    Args:
        path: The shard file, or its replica.
        manifest: The manifest of the saved state.
        share: The shard's name in the manifest.
        memory_of: Maps an array name and a row range to its destination buffer, or to None to skip those rows.

    Raises:
        DamagedCheckpoint: The file is unreadable, has the wrong size or fails a checksum.
    """
    try:
        with opened(path) as descriptor:
            found = os.fstat(descriptor).st_size
            if found != manifest.files[share]:
                raise DamagedCheckpoint(path, f"the file has {found} bytes, but {manifest.files[share]} were written")
            for name, piece, offset in _places(manifest, share):
                memory = memory_of(name, piece)
                if memory is not None and (read_at(descriptor, offset, memory) or digest(memory) != piece.digest):
                    which = f"rows {piece.start} to {piece.stop - 1} of {name}"
                    raise DamagedCheckpoint(path, f"checksum mismatch in {which}, expected {piece.digest}")
    except OSError as error:
        raise DamagedCheckpoint(path, str(error.strerror)) from error


def _places(manifest: Manifest, share: str) -> Iterator[tuple[str, StoredPiece, int]]:
    """Yield (array name, row range, byte offset in the file) for each row range in the shard file named `share`."""
    at = 0
    for name, entry in manifest.arrays.items():
        for piece in entry.pieces:
            if piece.file == share:
                yield name, piece, at
                at += piece_nbytes(entry, piece)
