"""Helpers that list, compare and damage checkpoints."""

from pathlib import Path

import numpy as np

from hpcdist.checkpoint.reader import committed, inspect


def steps_in(directory: Path) -> list[int]:
    """Return the steps of the committed checkpoints."""
    return [inspect(path).step for path in committed(directory)]


def flip(path: Path, offset: int | None = None) -> None:
    """Flip one bit of a file, by default in its middle."""
    raw = bytearray(path.read_bytes())
    raw[len(raw) // 2 if offset is None else offset] ^= 1
    path.write_bytes(raw)


def same(a: dict[str, np.ndarray], b: dict[str, np.ndarray]) -> bool:
    return {name: (v.shape, v.dtype, v.tobytes()) for name, v in a.items()} == {
        name: (v.shape, v.dtype, v.tobytes()) for name, v in b.items()
    }
