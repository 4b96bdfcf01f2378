"""The examples of docs/checkpoint-format.md work on real checkpoints."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
from checkpoint_tool import _small_pieces, arrays, failed, flip_row, save
from support.pages import ROOT

from hpcdist.checkpoint.layout import MANIFEST, STATE, Manifest, digest, shard_name

__all__ = ["_small_pieces"]  # fixtures

FORMAT = ROOT / "docs" / "checkpoint-format.md"


def blocks(language: str) -> Sequence[str]:
    return re.findall(rf"```{language}\n(.*?)```", FORMAT.read_text(encoding="utf-8"), re.DOTALL)


def test_documented_short_script_reads_parameters(tmp_path: Path) -> None:
    script = blocks("python")[0]
    assert sum(bool(line) for line in script.splitlines()) <= 5
    assert "hpcdist" not in script
    layers = {"parameters/bias": np.arange(3, dtype="<f4"), "parameters/weight": np.ones((40, 3), "<f4")}
    for writers in (1, 3):
        save(tmp_path / str(writers) / "checkpoints", 120, writers, layers | {"optimizer/steps": np.array([120])})
        folder = tmp_path / str(writers)
        printed = subprocess.run([sys.executable, "-c", script], cwd=folder, capture_output=True, text=True, check=True)
        assert printed.stdout == "bias (3,) 3.0\nweight (40, 3) 120.0\n"


def test_documented_checking_script_reads_arrays_and_detects_damage(tmp_path: Path) -> None:
    names: dict[str, Any] = {}
    exec(Path(__file__).with_name("verifying_reader.py").read_text(encoding="utf-8"), names)
    for writers in (1, 4):
        path = save(tmp_path / str(writers), 120, writers, compression=("none", "gzip")[writers == 1])
        found = names["read"](path)
        for name, values in arrays(120).items():
            np.testing.assert_array_equal(found[name], values, strict=True)
    flip_row(path, "optimizer/velocity", 29)
    with pytest.raises(ValueError, match="optimizer/velocity is damaged in shard-0003-of-0004"):
        names["read"](path)
    (path / MANIFEST).write_text((path / MANIFEST).read_text().replace('"lr": 0.1', '"lr": 0.2'))
    with pytest.raises(ValueError, match="manifest is damaged"):
        names["read"](path)


def test_documented_example_manifest_is_valid() -> None:
    manifest = Manifest.from_json(blocks("json")[0])
    first, second = manifest.arrays["parameters"].pieces
    values = np.arange(6, dtype="<f4")
    assert (first.digest, second.digest) == (digest(values[:3]), digest(values[3:]))
    assert manifest.arrays["optimizer/steps"].pieces[0].digest == digest(np.array(120))


def test_index_reads_a_missing_shard_as_nan_as_documented(tmp_path: Path) -> None:
    path = save(tmp_path, writers=3)
    (path / shard_name(0, 3)).unlink()
    with h5py.File(path / STATE, locking=False) as file:
        assert np.isnan(file["parameters"][0])
    assert "is missing" in failed("verify", path)
