"""The output of `hpcdist checkpoint list` and `show`, built from manifests and file sizes without reading arrays."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np

from hpcdist.checkpoint.layout import MANIFEST, SUPERSEDED, ArrayEntry, Manifest
from hpcdist.checkpoint.reader import Checkpoint, DamagedCheckpoint, committed
from hpcdist.checkpoint.tool.find import whole
from hpcdist.checkpoint.tool.owner import Owner, owner_of
from hpcdist.checkpoint.tool.rows import entry_nbytes
from hpcdist.util.sizes import format_bytes


@dataclass(frozen=True)
class ListingRow:
    """One committed checkpoint in a directory listing.

    Attributes:
        name: The checkpoint's directory name.
        step: Number of completed steps.
        written: The commit time in ISO 8601.
        nbytes: Total size in bytes of its files on disk.
        files: Number of files that hold array data, or 0 if the checkpoint is damaged.
        damage: The damage found from the manifest and file sizes, or None. Array checksums are not verified.
    """

    name: str
    step: int
    written: str
    nbytes: int
    files: int
    damage: str | None


@dataclass(frozen=True)
class Listing:
    """The contents of a checkpoint directory: the job that owns it, and its committed, damaged and unfinished saves."""

    directory: Path
    owner: Owner | None
    checkpoints: list[ListingRow]
    damaged: list[str]
    drafts: list[str]
    superseded: list[str] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """Return the listing as a JSON-serializable dictionary."""
        return {**asdict(self), "directory": str(self.directory)}


def listing(directory: Path) -> Listing:
    """List the checkpoints in `directory`, skipping any that a running job removes during the scan."""
    lines = [line for path in committed(directory) if (line := _line(path))]
    damaged = sorted(path.name for path in directory.glob("step-*.damaged-*"))
    drafts = sorted(path.name for path in directory.glob("step-*.tmp-*"))
    superseded = sorted(path.name for path in directory.glob(f"step-*.{SUPERSEDED}-*"))
    return Listing(directory, owner_of(directory), lines, damaged, drafts, superseded)


def _line(path: Path) -> ListingRow | None:
    try:
        checkpoint, damage = whole(path), None
    except FileNotFoundError:
        return None
    except DamagedCheckpoint as error:
        checkpoint, damage = None, error.why
    try:
        nbytes = sum(file.stat().st_size for file in path.glob("*"))
        written = committed_at(path)
    except FileNotFoundError:
        return None
    return ListingRow(path.name, int(path.name.removeprefix("step-")), written, nbytes, writers(checkpoint), damage)


def committed_at(path: Path) -> str:
    """Return a checkpoint's commit time in ISO 8601, from the modification time of its manifest.

    The manifest is written just before the commit. Its time also survives copying the checkpoint with `cp -p`.
    """
    manifest = path / MANIFEST
    moment = (manifest if manifest.exists() else path).stat().st_mtime
    return datetime.fromtimestamp(moment).astimezone().isoformat(" ", "seconds")


def writers(checkpoint: Checkpoint | None) -> int:
    """Return the number of files that hold a checkpoint's array data, or 0 if `checkpoint` is None."""
    entries = checkpoint.manifest.arrays.values() if checkpoint else ()
    return len({piece.file for entry in entries for piece in entry.pieces})


def text(found: Listing) -> list[str]:
    """Format the listing of a checkpoint directory as lines of human-readable text."""
    lines = [f"{found.directory}: {_use(found.owner)}"]
    if found.checkpoints:
        lines.append(f"  {'name':<15}{'committed':<27}{'size':>10}{'files':>7}  state")
    for line in found.checkpoints:
        state = f"damaged: {line.damage}" if line.damage else "sizes ok"
        size = format_bytes(line.nbytes)
        lines.append(f"  {line.name:<15}{line.written:<27}{size:>10}{line.files or '?':>7}  {state}")
    lines += [f"  {name}  set aside as damaged" for name in found.damaged]
    lines += [f"  {name}  set aside: a later job continued from an earlier step" for name in found.superseded]
    lines += [f"  {name}  {_draft(name, found.owner)}" for name in found.drafts]
    return lines if len(lines) > 1 else [*lines, "  no checkpoints"]


def _use(owner: Owner | None) -> str:
    if owner is None:
        return "no owner"
    if owner.running is False:
        return f"not in use; it was last owned by {owner.who}"
    return f"owned by {owner.who}: {owner.why}"


def _draft(name: str, owner: Owner | None) -> str:
    if owner and owner.running is not False and name.endswith(f".tmp-{owner.token}"):
        return "draft: being written, if its run is still active"
    return "draft: left over"


def manifest_text(path: Path, manifest: Manifest) -> Iterator[str]:
    """Format the manifest of the checkpoint at `path` as lines of human-readable text."""
    yield f"step {manifest.step}, committed {committed_at(path)} by the run with token {manifest.token}"
    yield from _section("facts", list(flat(manifest.facts).items()))
    yield from _section("files", [(name, format_bytes(nbytes)) for name, nbytes in manifest.files.items()])
    heads = ("array", "shape", "dtype", "size", "pieces", "in")
    yield from _section("arrays", [heads, *(_array(name, entry) for name, entry in manifest.arrays.items())])


def _array(name: str, entry: ArrayEntry) -> tuple[str, ...]:
    kind = np.dtype(entry.dtype)
    files = sorted({piece.file for piece in entry.pieces})
    where = "".join(files) if len(files) < 2 else f"{files[0]} .. {files[-1]}"
    size = format_bytes(entry_nbytes(entry))
    return (name, str(list(entry.shape)), f"{kind.name} {entry.dtype}", size, str(len(entry.pieces)), where)


def _section(title: str, rows: list[tuple[str, ...]]) -> Iterator[str]:
    """Yield a title, followed by `rows` in aligned columns."""
    yield title
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  " + "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def flat(metadata: dict[str, Any], before: str = "") -> dict[str, str]:
    """Flatten nested metadata to dotted keys and JSON values: {"data": {"path": "x"}} -> {"data.path": '"x"'}."""
    found: dict[str, str] = {}
    for name, value in metadata.items():
        if isinstance(value, dict) and value:
            found |= flat(value, f"{before}{name}.")
        else:
            found[f"{before}{name}"] = json.dumps(value, ensure_ascii=False, sort_keys=True)
    return found
