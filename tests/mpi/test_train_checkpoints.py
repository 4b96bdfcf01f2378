"""The checkpoints of a training run: layouts, frequency, damage and partner copies."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import h5py
import pytest
from rich.console import Console
from support.train_folders import cache
from support.training import SHORT, die_after, rows, train
from train_support import COMM, data, whole

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.checkpoint.partner import PartnerCopies
from hpcdist.errors import AgreedError
from hpcdist.train import run as life_cycle
from hpcdist.train.output.log import Row

__all__ = ["cache", "data", "whole"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]


def test_resume_skips_a_damaged_checkpoint(shared: Path, capsys: pytest.CaptureFixture[str]) -> None:
    whole = train(shared, checkpoint_every=10, checkpoint_writers=COMM.size)
    directory = shared / "checkpoints"
    if COMM.rank == 0:
        flip_a_parameter(directory / "step-00000030")
    COMM.Barrier()
    outcome = life_cycle.train(COMM, {**SHORT, "out": str(shared), "resume": "auto"}, Console())
    assert outcome.completed
    assert rows(shared) == whole
    assert len(list(directory.glob("step-00000030.damaged-*"))) == 1
    if COMM.rank == 0:
        said = capsys.readouterr().out
        assert "checksum mismatch" in said
        assert "resumed from" in said
        assert "after 20 of 30 steps" in said


def test_explicitly_requested_damaged_checkpoint_raises(shared: Path) -> None:
    train(shared, checkpoint_every=10)
    path = shared / "checkpoints" / "step-00000010"
    if COMM.rank == 0:
        flip_a_parameter(path)
    COMM.Barrier()
    with pytest.raises(AgreedError, match=r"step-00000010: .*checksum mismatch"):
        train(shared / "next", resume=str(path))
    assert path.exists()


def flip_a_parameter(path: Path) -> None:
    piece = inspect(path).manifest.arrays["parameters/weight1"].pieces[-1]
    with h5py.File(path / piece.file, locking=False) as file:
        offset = file["parameters/weight1"].id.get_offset()
    with open(path / piece.file, "r+b") as raw:
        raw.seek(offset + 7)
        byte = raw.read(1)
        raw.seek(offset + 7)
        raw.write(bytes([byte[0] ^ 1]))


@pytest.mark.long
def test_checkpoint_budget_limits_the_checkpoint_frequency(shared: Path) -> None:
    train(shared, epochs=12, checkpoint_budget=1e-9, keep=99)
    steps = [inspect(path).step for path in committed(shared / "checkpoints")]
    assert steps == [10, 180]  # one to measure the cost; the budget then allows only the final one


@pytest.fixture
def memory(shared: Path) -> Path:
    """Return a directory that stands in for node memory."""
    path = shared / "memory"
    if COMM.rank == 0:
        path.mkdir()
    COMM.Barrier()
    return path


def test_resume_prefers_newer_partner_copies(whole: list[Row], shared: Path, memory: Path) -> None:
    out = shared / "out"
    settings = {"checkpoint_every": 10, "partner_every": 3, "partner_dir": str(memory), "checkpoint_mode": "wait"}
    die_after(17, out, **settings)
    assert [inspect(path).step for path in committed(out / "checkpoints")] == [10]
    COMM.Barrier()

    assert train(out, resume="auto", **settings) == whole
    assert json.loads((out / "summary.json").read_text())["resumed_from"] == 15
    COMM.Barrier()
    assert not list(memory.rglob("manifest.json"))  # a completed run removes its partner copies


@pytest.mark.long
def test_failed_partner_copies_are_reported_and_training_continues(
    whole: list[Row],
    shared: Path,
    memory: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    fill, out, steps = PartnerCopies._fill, shared / "out", []

    def fail(self: PartnerCopies, order: Any, *arguments: Any) -> None:
        """Fail on the last rank, starting with the second copy."""
        steps.append(order.step)
        if COMM.rank == COMM.size - 1 and len(steps) > 1:
            raise OSError(28, "no room left", "memory")
        fill(self, order, *arguments)

    monkeypatch.setattr(PartnerCopies, "_fill", fail)
    settings = {"checkpoint_every": 10, "partner_every": 3, "partner_dir": str(memory), "checkpoint_mode": "wait"}
    die_after(8, out, **settings)
    resumed = train(out, console=Console(), resume="auto", **settings)
    assert resumed == whole
    assert steps == [3, 6, 3, *range(6, 31, 3)]  # the state restored from memory is copied again
    if COMM.rank == 0:
        summary = json.loads((out / "summary.json").read_text())
        assert summary["resumed_from"] == 3
        assert len(summary["notes"]) == len(range(6, 31, 3))
        assert "no room left" in summary["notes"][0]
        said = capsys.readouterr().out
        assert f"note: partner copies of step 6 failed: rank {COMM.size - 1}: OSError" in said
        assert "note: partner copies of step 27 failed" in said


def test_resume_ignores_older_partner_copies(whole: list[Row], shared: Path, memory: Path) -> None:
    settings = {"checkpoint_every": 10, "partner_every": 7, "partner_dir": str(memory), "checkpoint_mode": "wait"}
    die_after(12, shared / "out", **settings)
    assert train(shared / "out", resume="auto", **settings) == whole
    assert json.loads((shared / "out" / "summary.json").read_text())["resumed_from"] == 10


@pytest.mark.long
def test_fresh_run_discards_the_partner_copies_of_an_abandoned_run(shared: Path, memory: Path) -> None:
    settings = {"partner_every": 3, "partner_dir": str(memory)}
    die_after(17, shared / "out", **settings)
    assert len(list(memory.rglob("manifest.json"))) == 1
    COMM.Barrier()
    die_after(4, shared / "out", seed=6, **settings)
    assert len(list(memory.rglob("manifest.json"))) == 1
    COMM.Barrier()
    assert train(shared / "out", resume="auto", seed=6, **settings) == train(shared / "whole", seed=6)


@pytest.mark.paired
@pytest.mark.parametrize("layout", ["shards", "single"])
@pytest.mark.parametrize("mode", ["background", "wait"])
@pytest.mark.long
def test_checkpoint_layout_and_mode_do_not_change_the_state(shared: Path, layout: str, mode: str) -> None:
    settings = {"checkpoint_layout": layout, "checkpoint_mode": mode, "checkpoint_writers": COMM.size}
    whole = train(shared, checkpoint_every=10, **settings)
    train(shared / "other", checkpoint_every=10)
    state = read(inspect(shared / "checkpoints" / "step-00000020"))
    other = read(inspect(shared / "other" / "checkpoints" / "step-00000020"))
    assert {name: values.tobytes() for name, values in state.items()} == {
        name: values.tobytes() for name, values in other.items()
    }
    assert train(shared / "next", resume=str(shared / "checkpoints" / "step-00000020")) == whole[20:]
