"""Incremental checkpoints: data that is unchanged since the previous checkpoint is hard-linked, not rewritten.

The file that holds the data is linked into the new checkpoint. Every checkpoint thus has all its files in its own
directory, and older ones can be removed at any time. Damage to a linked file affects all checkpoints that share it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from hpcdist.checkpoint.layout import StoredPiece, digest
from hpcdist.util.storage import days_old

MOST = 2  # maximum linked file bytes per reused byte; bounds the stale data that a link keeps on disk
OLDEST = 1  # days; a link keeps the file's date, and a purge by age must not reach a new checkpoint
PAYS = 0.5  # minimum fraction of a writer's bytes that must be unchanged
SLACK = 4 << 20  # bytes allowed on top of that for HDF5 metadata and alignment
HEAD = 64 << 10  # leading bytes of a piece that are compared first; if they differ, the piece has changed

Pieces = Mapping[str, tuple[StoredPiece, ...]]
Heads = Mapping[str, tuple[str, ...]]  # array -> digest of the first bytes of each of its pieces
Kept = dict[tuple[str, int], StoredPiece]  # (array, first row) -> existing piece that holds these rows


@dataclass(frozen=True)
class PreviousCheckpoint:
    """The files and checksums that this rank wrote for the previous checkpoint, kept to detect unchanged data."""

    path: Path
    pieces: Pieces
    files: Mapping[str, int]  # file name -> size in bytes
    heads: Heads  # digests of the pieces' leading bytes


def head(values: NDArray) -> str:
    """Return a checksum of the first 64 KiB of `values`, as a cheap test for changes since the previous checkpoint."""
    return digest(np.ascontiguousarray(values).reshape(-1).view(np.uint8)[:HEAD])


def maybe_unchanged(pieces: Pieces, heads: Heads, previous: PreviousCheckpoint) -> set[tuple[str, int]]:
    """Return (array name, first row) of each row range that may be unchanged since the previous checkpoint.

    Only the checksums of the leading bytes (`heads`) are compared.
    """
    same = _beginnings(pieces, heads) & _beginnings(previous.pieces, previous.heads)
    return {(name, start) for name, start, _ in same}


def _beginnings(pieces: Pieces, heads: Heads) -> set[tuple[str, int, str]]:
    return {(name, piece.start, head) for name in heads for piece, head in zip(pieces[name], heads[name], strict=True)}


def keep_unchanged(folder: Path, pieces: Pieces, row_nbytes: Mapping[str, int], previous: PreviousCheckpoint) -> Kept:
    """Hard-link the previous checkpoint's files into a new checkpoint, so that unchanged data is not rewritten.

    Args:
        folder: The temporary directory in which the new checkpoint is being written.
        pieces: The checksummed row ranges (pieces) of each array that this rank has to save.
        row_nbytes: Bytes per row of each array.
        previous: The files and pieces that this rank wrote for the previous checkpoint.

    Returns:
        The reused pieces by (array name, first row). Empty if too little is unchanged, too old or not linkable.
    """
    same = {(name, piece.start): old for name, piece, old in _same(pieces, previous)}
    total = sum(_nbytes(piece, row_nbytes[name]) for name in pieces for piece in pieces[name])
    useful = sum(_nbytes(old, row_nbytes[name]) for (name, _), old in same.items())
    files = {old.file for old in same.values()}
    # A file gets the step prefix when it is first linked, and keeps that name in later checkpoints.
    names = {file: file if file.startswith("step-") else f"{previous.path.name}.{file}" for file in files}
    if not same or useful < PAYS * total or sum(previous.files[file] for file in names) > MOST * useful + SLACK:
        return {}
    if any(days_old(previous.path / file) > OLDEST for file in files) or not _link(previous, folder, names):
        return {}
    return {place: replace(old, file=names[old.file]) for place, old in same.items()}


def _same(pieces: Pieces, previous: PreviousCheckpoint) -> Iterator[tuple[str, StoredPiece, StoredPiece]]:
    """Yield (array name, new entry, old entry) for each row range whose checksum matches the previous checkpoint."""
    for name, new in pieces.items():
        before = {(old.start, old.stop, old.digest): old for old in previous.pieces.get(name, ())}
        for piece in new:
            old = before.get((piece.start, piece.stop, piece.digest))
            if old and piece.start < piece.stop:
                yield name, piece, old


def _nbytes(piece: StoredPiece, row_nbytes: int) -> int:
    return (piece.stop - piece.start) * row_nbytes


def _link(previous: PreviousCheckpoint, folder: Path, names: Mapping[str, str]) -> bool:
    """Hard-link files of the previous checkpoint into `folder`, and return whether that succeeded.

    `names` maps old file names to new ones. If a link fails or a file has the wrong size, all new links are removed.
    """
    try:
        for file, name in names.items():
            (folder / name).unlink(missing_ok=True)  # left by a failed attempt
            os.link(previous.path / file, folder / name)
            if (folder / name).stat().st_size != previous.files[file]:
                raise OSError(f"{file} does not have the size that was written")
    except OSError:  # fall back to writing all pieces
        for name in names.values():
            with suppress(OSError):
                (folder / name).unlink()
        return False
    return True
