"""Write one rank's shard file of a checkpoint, and build the manifest and the state.h5 index from all shards."""

from __future__ import annotations

import errno
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby
from pathlib import Path
from typing import Any

import h5py
import msgspec
import numpy as np
import xxhash
from msgspec.structs import replace
from numpy.typing import NDArray

from hpcdist.checkpoint import hdf5, layout
from hpcdist.checkpoint.hdf5 import Block
from hpcdist.checkpoint.incremental import (
    Heads,
    Kept,
    Pieces,
    PreviousCheckpoint,
    head,
    keep_unchanged,
    maybe_unchanged,
)
from hpcdist.checkpoint.layout import (
    STATE,
    ArrayEntry,
    Manifest,
    Shapes,
    StoredPiece,
    digest,
    row_nbytes,
    rows,
    rows_of,
    shard_name,
)
from hpcdist.checkpoint.partition import Share
from hpcdist.util.atomic_files import opened

READ_BACK = 4 << 20  # bytes per read call when verifying a file


class WriterResult(msgspec.Struct, frozen=True):
    """One rank's part of a checkpoint: its file sizes in bytes, and each array's checksummed row ranges.

    `heads` holds a checksum of the first bytes of each range, with which the next save detects changes cheaply.
    `tables` is its part of `Manifest.tables`.
    """

    files: Mapping[str, int]
    pieces: Pieces
    heads: Heads = msgspec.field(default_factory=dict)
    tables: Mapping[str, str] = msgspec.field(default_factory=dict)


def write_part(
    folder: Path,
    file: str,
    arrays: Mapping[str, NDArray],
    share: Share,
    compression: str = "none",
    previous: PreviousCheckpoint | None = None,
    rate: int = 0,
    sharded: Mapping[str, Sequence[tuple[int, int]]] | None = None,
) -> WriterResult:
    """Write one rank's checkpoint shard to a new HDF5 file, fsync it, and return the file sizes and checksums.

    Args:
        folder: The temporary directory in which the checkpoint is being written.
        file: The file name.
        arrays: This rank's rows of each array, contiguous.
        share: The range that these rows occupy in each full array.
        compression: One of `layout.COMPRESSIONS`.
        previous: The previous checkpoint, if unchanged data may be hard-linked from it.
        rate: Maximum write rate in bytes per second, or 0 for no limit.
        sharded: The ranges of the arrays that are not in `share`, and may have several.

    Raises:
        OSError: The file cannot be written.
    """
    ranges = {**{name: [each] for name, each in share.items()}, **(sharded or {})}
    pieces = {
        name: tuple(_packed(file, [piece for each in ranges[name] for piece in _cut(file, values, *each)]))
        for name, values in arrays.items()
    }
    heads = {name: tuple(head(values) for values in _rows_of(pieces[name], arrays[name])) for name in arrays}
    kept = _keep_unchanged(folder, arrays, pieces, heads, previous) if previous else {}
    if not kept:
        part = _write(folder, file, arrays, pieces, compression, rate)
    else:
        part = _write_changed(folder, file, arrays, pieces, kept, compression, rate)
    return replace(part, heads=heads)


def pieces_of(file: str, values: NDArray, first: int, end: int) -> Iterator[StoredPiece]:
    """Split `values`, rows [first, end) of an array, into checksummed row ranges for the checkpoint manifest.

    An array without rows gives one empty range.
    """
    pieces = list(_cut(file, values, first, end))
    for piece, own in zip(pieces, _rows_of(pieces, values), strict=True):
        yield replace(piece, digest=digest(own))


def _cut(file: str, values: NDArray, first: int, end: int) -> Iterator[StoredPiece]:
    """Split rows [first, end) of an array into ranges of at most 64 MiB (or one row), without checksums yet."""
    most = max(1, layout.PIECE // max(1, row_nbytes(values)))
    for start in range(first, end, most) or [first]:
        yield StoredPiece(file, start - first, start, min(end, start + most), digest="")


def _rows_of(pieces: Sequence[StoredPiece], values: NDArray) -> Iterator[NDArray]:
    """Yield a view of `values` for each row range in `pieces`."""
    return (rows_of(values, piece.at, piece.at + piece.stop - piece.start) for piece in pieces)


def _keep_unchanged(
    folder: Path, arrays: Mapping[str, NDArray], pieces: Pieces, heads: Heads, previous: PreviousCheckpoint
) -> Kept:
    """Hard-link data that is unchanged since the previous checkpoint, and return the reused row ranges.

    To save time, a range is fully hashed only if its first bytes are unchanged.
    """
    same = maybe_unchanged(pieces, heads, previous)
    known = {
        name: tuple(
            replace(piece, digest=digest(own)) if (name, piece.start) in same else piece
            for piece, own in zip(pieces[name], _rows_of(pieces[name], values), strict=True)
        )
        for name, values in arrays.items()
    }
    return keep_unchanged(folder, known, {name: row_nbytes(values) for name, values in arrays.items()}, previous)


def _write(
    folder: Path, file: str, arrays: Mapping[str, NDArray], pieces: Pieces, compression: str, rate: int
) -> WriterResult:
    """Write `arrays` to a new shard file, and return its size and the checksums of its row ranges.

    Each block is hashed just before it is written, so that memory is read only once.
    """
    placed = hdf5.lay_out(arrays, compression)
    digests: dict[str, list[str]] = {name: [] for name in arrays}
    blocks = (
        _digested(hdf5.blocks_of(own, offset + piece.at * row_nbytes(own)), digests[name])
        for name, offset in placed.offsets.items()
        for piece, own in zip(pieces[name], _rows_of(pieces[name], arrays[name]), strict=True)
    )
    hdf5.write_blocks(folder / file, placed, chain.from_iterable(blocks), rate)
    for name in arrays.keys() - placed.offsets.keys():  # compressed or empty arrays
        digests[name] = [digest(own) for own in _rows_of(pieces[name], arrays[name])]
    found = {name: zip(pieces[name], digests[name], strict=True) for name in arrays}
    return WriterResult(
        {file: placed.nbytes}, {name: tuple(replace(p, digest=d) for p, d in found[name]) for name in arrays}
    )


def _digested(blocks: Iterable[Block], digests: list[str]) -> Iterator[Block]:
    """Pass (file offset, bytes) blocks through unchanged, then append the checksum of all their bytes to `digests`."""
    state = xxhash.xxh3_64()
    for offset, raw in blocks:
        state.update(raw)
        yield offset, raw
    digests.append(f"xxh3:{state.hexdigest()}")


def _write_changed(
    folder: Path, file: str, arrays: Mapping[str, NDArray], pieces: Pieces, kept: Kept, compression: str, rate: int
) -> WriterResult:
    """Write a shard file with only the row ranges that changed since the previous checkpoint.

    The result also lists the unchanged ranges, `kept`, which are in hard-linked files.
    """
    file = shard_name(0, 1) if file == STATE else file  # with several files, state.h5 is needed for the index
    changed: dict[str, NDArray] = {}
    written: dict[str, tuple[StoredPiece, ...]] = {}
    for name, values in arrays.items():
        new = [piece for piece in pieces[name] if (name, piece.start) not in kept]
        if new:
            changed[name] = np.concatenate(list(_rows_of(new, values)), dtype=values.dtype) if values.ndim else values
            written[name] = tuple(_packed(file, new))
    part = _write(folder, file, changed, written, compression, rate)
    stored = kept | {(name, piece.start): piece for name, new in part.pieces.items() for piece in new}
    whole = {
        name: tuple(stored[name, start] for start in sorted(piece.start for piece in pieces[name])) for name in arrays
    }
    sizes = {name: (folder / name).stat().st_size for name in sorted({piece.file for piece in kept.values()})}
    return WriterResult({**part.files, **sizes}, whole)


def _packed(file: str, pieces: Sequence[StoredPiece]) -> Iterator[StoredPiece]:
    at = 0
    for piece in pieces:
        yield replace(piece, file=file, at=at)
        at += piece.stop - piece.start


def read_back(path: Path, offset: int, name: str, pieces: Sequence[StoredPiece], values: NDArray) -> None:
    """Read back rows of the array `name` from a newly written file, to detect write errors that MPI-IO did not report.

    `pieces` gives the row ranges and their checksums. They are stored contiguously from byte `offset`.

    Raises:
        OSError: A piece does not match its digest.
    """
    buffer = memoryview(bytearray(min(READ_BACK, values.nbytes)))
    with opened(path) as descriptor:
        for piece in pieces:
            nbytes = (piece.stop - piece.start) * row_nbytes(values)
            if _digest_of(descriptor, offset, nbytes, buffer) != piece.digest:
                raise OSError(errno.EIO, f"{name} does not read back as it was written", str(path))
            offset += nbytes


def _digest_of(descriptor: int, offset: int, nbytes: int, buffer: memoryview) -> str:
    """Return the digest of `nbytes` bytes of a file, starting at `offset`."""
    state, done = xxhash.xxh3_64(), 0
    while done < nbytes:
        got = os.preadv(descriptor, [buffer[: nbytes - done]], offset + done)
        if not got:
            break
        state.update(buffer[:got])
        done += got
    return f"xxh3:{state.hexdigest()}"


def assemble(
    step: int, token: str, metadata: dict[str, Any], shapes: Shapes, parts: Sequence[WriterResult]
) -> Manifest:
    """Build a checkpoint's manifest from the results of all writers.

    Raises:
        ValueError: The written row ranges do not cover every row of an array exactly once.
    """
    written: dict[str, list[StoredPiece]] = defaultdict(list)
    for part in parts:
        for name, own in part.pieces.items():
            written[name] += own
    arrays = {}
    for name, kind in shapes.items():
        pieces = sorted(written[name], key=lambda piece: piece.start)
        entry = arrays[name] = ArrayEntry(*kind, tuple(pieces))
        if not entry.complete:
            spans = [(piece.start, piece.stop) for piece in pieces]
            raise ValueError(f"the writers supplied rows {spans} of {name}, which has {rows(entry)} rows")
    files = {name: nbytes for part in parts for name, nbytes in part.files.items()}
    tables = {name: checksum for part in parts for name, checksum in part.tables.items()}
    return Manifest(step, token, metadata, files, arrays, tables)


def write_index(
    folder: Path, arrays: Mapping[str, ArrayEntry], links: Mapping[str, tuple[str, str]] | None = None
) -> int:
    """Write state.h5, an HDF5 file that presents the shards in `folder` as whole arrays. Return its size in bytes.

    `links` gives the file and the dataset of further arrays, which are whole there.

    Raises:
        OSError: The file cannot be written. The error includes the path.
    """
    memory = hdf5.SparseMemoryFile()
    with h5py.File(memory, "w", libver=hdf5.OPTIONS["libver"]) as file:
        for name, entry in arrays.items():
            _add(file, name, entry)
        for name, target in (links or {}).items():
            file[name] = h5py.ExternalLink(*target)
    hdf5.write(folder / STATE, hdf5.FileLayout(memory.written, {}, memory.nbytes), {})
    return memory.nbytes


def _add(file: h5py.File, name: str, entry: ArrayEntry) -> None:
    """Add an array to the HDF5 file that indexes a checkpoint's shards.

    The entry is an external link if the array is stored contiguously in one shard, and a virtual dataset otherwise.
    """
    # The key is equal for pieces that are consecutive both in the array and in a file.
    runs = [list(run) for _, run in groupby(entry.pieces, key=lambda piece: (piece.file, piece.at - piece.start))]
    spans = [replace(run[0], stop=run[-1].stop, digest="") for run in runs]
    if len(spans) == 1:
        file[name] = h5py.ExternalLink(spans[0].file, name)
    else:
        hdf5.add_virtual(file, name, hdf5.Virtual(name, entry.shape, entry.dtype, spans))
