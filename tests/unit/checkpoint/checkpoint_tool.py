"""Helpers that write and damage real checkpoints, and run `hpcdist checkpoint` on them."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
from click.testing import CliRunner, Result
from support.checkpoint_files import flip

from hpcdist.checkpoint import layout
from hpcdist.checkpoint.fence import OWNER, Fence
from hpcdist.checkpoint.layout import STATE, shapes_of, shard_name
from hpcdist.checkpoint.part import assemble, write_index, write_part
from hpcdist.checkpoint.partition import own_rows, shares
from hpcdist.checkpoint.reader import inspect
from hpcdist.checkpoint.writer import begin, commit
from hpcdist.cli.main import main

FACTS = {"configuration": {"lr": 0.1, "model": "mlp"}, "list": [1, 2.5, "three"]}


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "PIECE", 400)


def arrays(step: int = 1) -> dict[str, np.ndarray]:
    """Return arrays with 0 to 3 dimensions, with no rows, with no columns, and with nested names."""
    random = np.random.default_rng(step)
    return {
        "parameters": random.normal(size=500).astype(np.float32),
        "layers/0/weight": random.normal(size=(20, 3, 5)),
        "optimizer/steps": np.array(step),
        "optimizer/velocity": np.arange(60, dtype=np.complex128).reshape(30, 2) * step,
        "empty": np.empty((0, 3), np.int64),
        "no columns": np.empty((5, 0), np.float32),
    }


def save(
    directory: Path,
    step: int = 1,
    writers: int = 1,
    values: Mapping[str, np.ndarray] | None = None,
    facts: dict[str, Any] | None = None,
    compression: str = "none",
) -> Path:
    """Commit a checkpoint and mark its owner as exited."""
    values = arrays(step) if values is None else values
    fence = Fence(directory)
    draft = begin(fence, step)
    parts = shares(shapes_of(values), writers)
    names = [STATE] if writers == 1 else [shard_name(k, writers) for k in range(writers)]
    written = [write_part(draft, n, own_rows(values, s), s, compression) for n, s in zip(names, parts, strict=True)]
    manifest = assemble(step, fence.token, FACTS if facts is None else facts, shapes_of(values), written)
    if writers > 1:
        manifest.files[STATE] = write_index(draft, manifest.arrays)
    path = commit(fence, draft, manifest)
    own(directory, process=ended())
    return path


def own(directory: Path, **fields: Any) -> None:
    """Change the OWNER file."""
    said = json.loads((directory / OWNER).read_text())
    (directory / OWNER).write_text(json.dumps(said | fields))


def ended() -> int:
    """Return the PID of a process that has exited."""
    child = subprocess.Popen(["true"])
    child.wait()
    return child.pid


def call(*arguments: Any) -> Result:
    return CliRunner().invoke(main, ["checkpoint", *map(str, arguments)])


def good(*arguments: Any) -> str:
    done = call(*arguments)
    assert done.exit_code == 0, done.output
    return done.stdout


def failed(*arguments: Any, code: int = 1) -> str:
    done = call(*arguments)
    assert done.exit_code == code, done.output
    assert isinstance(done.exception, SystemExit)  # and no traceback
    return done.output


def flip_row(path: Path, name: str, row: int) -> str:
    """Flip a bit in one row of an array and return the name of the affected file."""
    entry = inspect(path).manifest.arrays[name]
    piece = next(piece for piece in entry.pieces if piece.start <= row < piece.stop)
    with h5py.File(path / piece.file, locking=False) as file:
        offset = file[name].id.get_offset() + (piece.at + row - piece.start) * file[name][:1].nbytes
    flip(path / piece.file, offset)
    return piece.file
