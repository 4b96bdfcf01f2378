"""Copy a checkpoint into another checkpoint directory, with a different number of shards or different compression."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

from hpcdist.checkpoint.fence import Fence
from hpcdist.checkpoint.layout import STATE, ArraySpec, Manifest, Shapes, directory_name, shard_name
from hpcdist.checkpoint.part import WriterResult, assemble, write_index, write_part
from hpcdist.checkpoint.partition import LEAST, PER_NODE, Share, shares
from hpcdist.checkpoint.reader import Checkpoint, PieceReader, committed
from hpcdist.checkpoint.tool.owner import refuse_if_owned
from hpcdist.checkpoint.tool.rows import read_rows, state_nbytes
from hpcdist.checkpoint.tool.verify import damages
from hpcdist.checkpoint.writer import begin, check_step, commit
from hpcdist.util.display import Advance


def convert(source: Checkpoint, directory: Path, writers: int, compression: str, force: bool, advance: Advance) -> Path:
    """Copy the checkpoint `source` into `directory` with new sharding or compression, and return the copy's path.

    The copy is verified before it is committed. One output file is held in memory at a time.

    Args:
        source: The checkpoint to copy. Its checksums are verified as it is read.
        directory: The destination directory. It is created if missing. Its previous owner can no longer save to it.
        writers: Number of shard files. 1 writes only state.h5, and 0 chooses by size.
        compression: One of `layout.COMPRESSIONS`.
        force: Whether to proceed even if the job that owns the directory may still be running.
        advance: Progress callback, called with the bytes read from `source` and the bytes read back.

    Raises:
        FileExistsError: The directory holds a checkpoint of this step or a later one.
        DirectoryInUse: The directory's owner may still be running.
        DamagedCheckpoint: The source is damaged.
        OSError: The copy cannot be written or fails verification.
    """
    final = directory / directory_name(source.step)
    if final.exists():
        raise FileExistsError(f"{final} already exists; a committed checkpoint is never overwritten")
    check_step(source.step, committed(directory))  # before the fence takes the directory from its owner
    if not force:
        refuse_if_owned(directory)
    parts = shares(_shapes(source), writers or max(1, min(PER_NODE, state_nbytes(source) // LEAST)))
    fence = Fence(directory)
    draft = begin(fence, source.step)
    try:
        manifest = _write(source, draft, fence.token, parts, compression, advance)
        if problem := next(damages(Checkpoint(draft, manifest), advance), None):
            raise OSError(errno.EIO, f"the copy does not read back as it was written: {problem}", str(draft))
        return commit(fence, draft, manifest)
    except BaseException:
        shutil.rmtree(draft, ignore_errors=True)
        raise


def _shapes(source: Checkpoint) -> Shapes:
    return {name: ArraySpec(entry.shape, entry.dtype) for name, entry in source.manifest.arrays.items()}


def _write(
    source: Checkpoint, draft: Path, token: str, parts: list[Share], compression: str, advance: Advance
) -> Manifest:
    """Copy the arrays of `source` into the temporary directory `draft`. Return the new manifest, unsaved."""
    names = [STATE] if len(parts) == 1 else [shard_name(k, len(parts)) for k in range(len(parts))]
    with PieceReader(source) as contents:
        written = [
            _write_part(contents, draft, name, share, compression, advance)
            for name, share in zip(names, parts, strict=True)
        ]
    manifest = assemble(source.step, token, source.metadata, _shapes(source), written)
    if STATE not in manifest.files:
        manifest.files[STATE] = write_index(draft, manifest.arrays)
    return manifest


def _write_part(
    contents: PieceReader, draft: Path, file: str, share: Share, compression: str, advance: Advance
) -> WriterResult:
    rows = {name: read_rows(contents, name, first, end) for name, (first, end) in share.items()}
    part = write_part(draft, file, rows, share, compression)
    advance(sum(values.nbytes for values in rows.values()))
    return part
