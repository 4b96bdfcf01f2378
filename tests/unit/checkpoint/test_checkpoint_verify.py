"""`hpcdist checkpoint verify` on checkpoints of every layout, intact and damaged."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
from checkpoint_tool import _small_pieces, arrays, call, failed, flip_row, good, save
from msgspec.structs import replace
from support.checkpoint_files import flip

from hpcdist.checkpoint import layout
from hpcdist.checkpoint.layout import MANIFEST, STATE, directory_name, shard_name
from hpcdist.checkpoint.part import write_index
from hpcdist.checkpoint.reader import Checkpoint, read_manifest
from hpcdist.checkpoint.tool import command
from hpcdist.checkpoint.tool.verify import damages
from hpcdist.util.display import Advance

__all__ = ["_small_pieces"]  # fixtures


def rewrite(path: Path, **fields: Any) -> None:
    """Change manifest fields and update the digest to match."""
    manifest = read_manifest(path)
    (path / MANIFEST).write_text(replace(manifest, **fields).to_json())


@pytest.mark.parametrize("writers", [1, 2, 5, 40])
@pytest.mark.parametrize("compression", ["none", "gzip"])
def test_verify_accepts_intact_checkpoints_of_all_layouts(tmp_path: Path, writers: int, compression: str) -> None:
    path = save(tmp_path, writers=writers, compression=compression)
    assert good("verify", path) == f"{path}: intact, 6 arrays, 5.242 KiB\n"


def test_verify_reports_all_damage(tmp_path: Path) -> None:
    path = save(tmp_path, writers=4)
    pieces = read_manifest(path).arrays["parameters"].pieces
    first = flip_row(path, "parameters", 0)
    second = flip_row(path, "parameters", pieces[1].start)
    flip_row(path, "layers/0/weight", 2)
    (path / shard_name(3, 4)).unlink()
    lines = failed("verify", path).splitlines()
    assert len(lines) == 4
    assert "shard-0003-of-0004.h5 is missing; affected arrays: " in lines[0]
    assert "optimizer/velocity" in lines[0]
    assert f"{first}: checksum mismatch in rows 0 to {pieces[0].stop - 1} of parameters" in lines[1]
    assert f"{second}: checksum mismatch in rows {pieces[1].start} to {pieces[1].stop - 1} of parameters" in lines[2]
    assert re.search(r"checksum mismatch in .* of layers/0/weight,", lines[3])


def test_verify_reports_a_truncated_file_and_its_lost_data(tmp_path: Path) -> None:
    path = save(tmp_path)
    with h5py.File(path / STATE, locking=False) as file:
        end = max(data.id.get_offset() or 0 for data in (file["parameters"], file["layers/0/weight"]))
    os.truncate(path / STATE, end + 10)
    lines = failed("verify", path).splitlines()
    assert f"state.h5 has {end + 10} bytes, " in lines[0]
    assert len(lines) > 1


def test_corrupt_header_is_reported_for_every_array_in_the_file(tmp_path: Path) -> None:
    path = save(tmp_path)
    flip(path / STATE, 0)
    text = failed("verify", path)
    assert all(f"state.h5: {name} cannot be read" in text for name in arrays())


def test_corrupt_compressed_array_is_reported_and_the_others_are_read(tmp_path: Path) -> None:
    path = save(tmp_path, compression="gzip", values={"x": np.arange(500.0), "y": np.arange(300.0)})
    with h5py.File(path / STATE, locking=False) as file:
        offset = file["x"].id.get_chunk_info(0).byte_offset
    flip(path / STATE, offset + 20)
    text = failed("verify", path)
    assert "state.h5: x cannot be read" in text or re.search(r"checksum mismatch in .* of x,", text)
    assert not re.search(r" y\b", text)


def test_verify_all_continues_after_a_damaged_checkpoint(tmp_path: Path) -> None:
    for step in (1, 2, 3):
        save(tmp_path, step)
    flip_row(tmp_path / "step-00000002", "parameters", 5)
    (tmp_path / "step-00000001" / MANIFEST).write_text("{")
    lines = failed("verify", tmp_path, "--all").splitlines()
    assert [line.split(": ")[0].removeprefix(f"{tmp_path}/") for line in lines] == [
        directory_name(step) for step in (1, 2, 3)
    ]
    assert "intact" in lines[2]
    shutil.rmtree(tmp_path / "step-00000002")
    shutil.rmtree(tmp_path / "step-00000001")
    good("verify", tmp_path, "--all")


def test_checkpoint_pruned_during_verify_is_not_reported_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for step in (1, 2, 3):
        save(tmp_path, step)

    def late(found: Checkpoint, advance: Advance) -> Iterator[str]:
        if found.step < 3:
            shutil.rmtree(found.path)
        return damages(found, advance)

    monkeypatch.setattr(command, "damages", late)
    assert "was removed while it was read" in failed("verify", tmp_path / "step-00000001")
    done = call("verify", "--all", tmp_path)
    assert done.exit_code == 0
    assert done.stdout == f"{tmp_path}/step-00000003: intact, 6 arrays, 5.242 KiB\n"
    assert done.stderr.startswith(f"{tmp_path}/step-00000002 was removed while it was read")


@pytest.mark.parametrize("name", ["parameters", "empty", "optimizer/steps"])
def test_verify_detects_an_array_missing_from_the_index(tmp_path: Path, name: str) -> None:
    path = save(tmp_path, writers=3)
    entries = read_manifest(path).arrays
    replace_index(path, {n: entry for n, entry in entries.items() if n != name})
    assert f"{name} cannot be read through state.h5: " in failed("verify", path)


def test_verify_detects_an_index_that_maps_the_wrong_rows(tmp_path: Path) -> None:
    values = {"x": np.arange(100.0), "y": np.arange(100.0)}
    path = save(tmp_path, writers=3, values=values)
    entries = read_manifest(path).arrays
    x = entries["x"]
    moved = [layout.StoredPiece(p.file, p.at + 1, p.start, p.stop, p.digest) for p in x.pieces]
    replace_index(path, {**entries, "x": layout.ArrayEntry(x.shape, x.dtype, tuple(moved))})
    text = failed("verify", path)
    assert "state.h5 disagrees with shard-0000-of-0003.h5 on rows 0 to 49 of x" in text
    assert len(text.splitlines()) == len(moved)
    assert " of y" not in text


def test_verify_detects_an_index_with_the_wrong_dtype(tmp_path: Path) -> None:
    path = save(tmp_path, writers=2, values={"x": np.arange(100.0), "y": np.arange(4.0)})
    entries = read_manifest(path).arrays
    replace_index(path, {**entries, "x": layout.ArrayEntry((100,), "<f4", entries["x"].pieces)})
    assert failed("verify", path).count("state.h5 holds x as <f4[100], not <f8[100]") == 1


def replace_index(path: Path, entries: Mapping[str, layout.ArrayEntry]) -> None:
    (path / STATE).unlink()
    rewrite(path, files={**read_manifest(path).files, STATE: write_index(path, entries)})


def test_missing_index_is_reported_once(tmp_path: Path) -> None:
    path = save(tmp_path, writers=3)
    (path / STATE).unlink()
    assert failed("verify", path) == f"{path}: state.h5 is missing\n"


def test_pieces_that_do_not_cover_all_rows_are_reported_as_damage(tmp_path: Path) -> None:
    path = save(tmp_path)
    entries = read_manifest(path).arrays
    entry = entries["parameters"]
    rewrite(path, arrays={**entries, "parameters": layout.ArrayEntry(entry.shape, entry.dtype, entry.pieces[:-1])})
    for verb in ("verify", "show"):
        assert "do not cover each of its 500 rows exactly once" in failed(verb, path)


def test_renamed_checkpoint_is_reported_as_damaged(tmp_path: Path) -> None:
    path = save(tmp_path, 5).rename(tmp_path / "step-00000006")
    for verb in ("verify", "show"):
        assert "manifest has step 5, but the directory name has step 6" in failed(verb, path)


def test_a_checkpoint_set_aside_can_be_verified_by_its_name(tmp_path: Path) -> None:
    path = save(tmp_path).rename(tmp_path / "step-00000001.damaged-abc")
    flip_row(path, "parameters", 0)
    assert "rows 0 to 99 of parameters" in failed("verify", path)


@pytest.mark.long
def test_verify_and_compare_hold_one_piece_in_memory_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    values = {"x": np.zeros(16 << 20, np.uint8), "y": np.zeros((16, 1 << 20), np.uint8)}
    monkeypatch.setattr(layout, "PIECE", 1 << 20)
    path, other = save(tmp_path / "a", writers=3, values=values), save(tmp_path / "b", values=values)
    program = """
import re, sys
from pathlib import Path
from click.testing import CliRunner
from hpcdist.cli.main import main
small, *large = sys.argv[1:]
def peak(arguments):
    assert CliRunner().invoke(main, ["checkpoint", *arguments]).exit_code == 0
    return int(re.search(r"VmHWM:\\s+(\\d+) kB", Path("/proc/self/status").read_text())[1]) << 10
before = peak([large[0]] + [small] * (len(large) - 1))
print(peak(large) - before)
"""
    small = save(tmp_path / "small", writers=3)
    for verb in (["verify", path], ["verify", other], ["compare", path, other]):
        command = [sys.executable, "-c", program, small, *verb]
        more = int(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
        assert more < 12 << 20  # the state is 32 MiB
