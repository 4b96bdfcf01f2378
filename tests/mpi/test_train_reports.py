"""What training, a dry run and `evaluate` report and write."""

from __future__ import annotations

import io
import json
import tomllib
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy as np
import pytest
from rich.console import Console
from support.train_folders import cache
from support.training import die_after, train
from train_support import COMM, data, make_trainer, whole

from hpcdist.data import dataset
from hpcdist.data.dataset import Dataset
from hpcdist.device import local
from hpcdist.device.host import Host
from hpcdist.errors import AgreedError
from hpcdist.mpi import machine
from hpcdist.timeline.events import Timeline
from hpcdist.timeline.stretches import condensed
from hpcdist.timeline.summary import summarize
from hpcdist.train import dry_run, evaluate
from hpcdist.train.settings.config import Config
from hpcdist.train.step.profile import seconds_per_step
from hpcdist.util.recorder import Kind, RankRecord, note_of

__all__ = ["cache", "data", "whole"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]


def test_test_set_is_evaluated_after_each_epoch(shared: Path) -> None:
    met = [row for row in train(shared) if row.test_loss is not None]
    assert [(row.epoch, row.step) for row in met] == [(1, 15), (2, 30)]
    summary = json.loads((shared / "summary.json").read_text())
    assert met[-1].test_loss == pytest.approx(summary["test_loss"])
    assert met[-1].test_accuracy == pytest.approx(summary["test_accuracy"])
    assert met[-1].test_loss != pytest.approx(met[-1].test_accuracy)


def test_only_rank_0_reports_and_only_to_the_given_console(shared: Path, capsys: pytest.CaptureFixture[str]) -> None:
    said = io.StringIO()
    train(shared, console=Console(file=said), epochs=1)
    assert capsys.readouterr() == ("", "")
    assert ("test accuracy" in said.getvalue()) == (COMM.rank == 0)


@pytest.mark.parametrize(("call", "overlapped"), [((1, 5), 4), ((4, 8), 2), ((6, 10), 0)])
def test_time_inside_hpcdist_is_neither_computation_nor_overlap(call, overlapped):
    spans = {
        "step": (Kind.STEP, 0, 10),
        "passes": (Kind.COMPUTE, 0, 9),
        "packing": (Kind.WORK, 6, 9),
        "waiting": (Kind.WAIT, 9, 10),
        "ring": (Kind.STARTED, *call),
    }
    rows = [
        (start * 10**9, end * 10**9, kind == Kind.STARTED, 0, note_of(kind, subject))
        for subject, (kind, start, end) in enumerate(spans.values())
    ]
    own = condensed(RankRecord(0, 1, "host", [*spans], 0, 0, 0, 0, np.array(sorted(rows))))
    parts = seconds_per_step(own.events, [*spans], ["passes", "waiting"])
    assert parts == {"passes": 6, "hpcdist within the passes": 3, "waiting": 1, "other": 0}
    assert summarize(Timeline([own]))["overlapped_seconds"] == overlapped


def test_profile_reports_the_time_breakdown(shared: Path) -> None:
    said = io.StringIO()
    train(shared, console=Console(file=said, width=500), epochs=1, profile=True)
    if COMM.rank == 0:
        assert "a step takes" in said.getvalue()
        assert "\n  waiting for later ranks" in said.getvalue()
        events = [event for event in json.loads((shared / "profile.json").read_text())["traceEvents"] if "dur" in event]
        assert {event["pid"] for event in events} == {*range(COMM.size)}
        assert min(event["dur"] for event in events) >= 0
        numbers = json.loads((shared / "summary.json").read_text())["profile"]
        assert (sum(numbers["shares"].values()), numbers["overlap"]) == pytest.approx((1, 0))
        assert "forward and backward" in numbers["shares"]
        assert sum(numbers["account"].values()) == pytest.approx(numbers["seconds"])
        assert (shared / "profile.png").stat().st_size > 10_000
        (shared / "next" / "profile.json").mkdir(parents=True)
    COMM.Barrier()
    train(shared / "next", console=Console(file=said, width=500), epochs=1, profile=True)  # it must still succeed
    assert ("could not write the profile: " in said.getvalue()) == (COMM.rank == 0)


@pytest.mark.extra_ranks(1, 2, 5, 8)
def test_evaluating_a_checkpoint_reproduces_the_training_metrics(shared: Path) -> None:
    last = train(shared, checkpoint_every=30)[-1]
    code, said = evaluate._evaluate(shared / "checkpoints", None, COMM)
    numbers = f"test loss {last.test_loss:.4f}, test accuracy {100 * (last.test_accuracy or 0):.2f} %"
    assert (code, said) == (0, f"mlp of step 30 on 359 samples of digits: {numbers}")


def test_evaluate_rejects_mismatched_data_and_non_checkpoints_on_all_ranks(shared: Path) -> None:
    train(shared, checkpoint_every=30)
    other = shared / "other.h5"
    if COMM.rank == 0:
        with h5py.File(other, "w") as file:
            part = np.zeros((6, 5), np.float32), np.arange(6) % 3
            dataset.write(file, train=part, test=part, classes=3)
    COMM.Barrier()
    with pytest.raises(AgreedError, match=r"the checkpoint has layers .*other\.h5 have shape \[5\], which with"):
        evaluate._evaluate(shared / "checkpoints", str(other), COMM)
    with pytest.raises(AgreedError, match="is not a checkpoint"):
        evaluate._evaluate(shared / "nothing", None, COMM)


def test_evaluate_requires_explicit_data_if_the_dataset_changed_or_moved(shared: Path) -> None:
    data, chance = shared / "mine.npz", np.random.default_rng(3)
    for number in range(2):
        if COMM.rank == 0:
            np.savez(data, x=chance.normal(size=(90, 4)), y=np.arange(90) % 3)
        COMM.Barrier()
        if number == 0:
            train(shared, data=str(data), batch=9, epochs=1, checkpoint_every=8)
    with pytest.raises(AgreedError, match=r"mine\.npz has changed since .*pass --data"):
        evaluate._evaluate(shared / "checkpoints", None, COMM)
    assert evaluate._evaluate(shared / "checkpoints", str(data), COMM)[0] == 0
    COMM.Barrier()
    if COMM.rank == 0:
        data.unlink()
    COMM.Barrier()
    with pytest.raises(AgreedError, match=r"mine\.npz, which was not found; pass its location with --data"):
        evaluate._evaluate(shared / "checkpoints", None, COMM)


def test_dry_run_validates_settings_against_the_checkpoint(shared: Path) -> None:
    half = {"precision": "float16", "batch": 25, "loss_scale": 64.0, "checkpoint_mode": "wait"}
    die_after(4, shared, checkpoint_every=4, **half)
    console = Console(file=io.StringIO(), width=500)
    settings = {"out": str(shared), "resume": "auto", "loss_scale": 128.0, "largest_batch": 30}
    dry_run.report_dry_run(COMM, settings, {}, console)
    with pytest.raises(AgreedError, match="was trained with --optimizer momentum, not adam: keep the original value"):
        dry_run.report_dry_run(COMM, {**settings, "optimizer": "adam"}, {}, console)
    with pytest.raises(AgreedError, match="was trained with --lr-schedule cosine, not noise-scale: keep the original"):
        dry_run.report_dry_run(COMM, {**settings, "policy": "noise-scale"}, {}, console)


@pytest.mark.parametrize("policy", ["cosine", "grow-batch"])
def test_total_step_count_is_known_in_advance(data: Dataset, policy: str) -> None:
    trainer = make_trainer(data, batch=90, epochs=3, policy=policy)
    left = [trainer.total_steps]
    while trainer.samples_seen < trainer.total_samples:
        trainer.step()
        trainer.__dict__.pop("total_steps", None)
        left.append(trainer.total_steps)
    assert set(left) == {trainer.completed_steps}
    trainer.close()


def test_dry_run_reports_the_settings_and_writes_nothing(shared: Path) -> None:
    train(shared, checkpoint_every=30)
    before = sorted(path.name for path in shared.rglob("*"))
    settings = {"out": str(shared), "resume": "auto", "epochs": 3}
    console = Console(file=io.StringIO(), width=200)
    dry_run.report_dry_run(COMM, settings, {**dict.fromkeys(settings, "given"), "epochs": "my.toml"}, console)
    lines = console.file.getvalue().splitlines()  # type: ignore[attr-defined]
    assert sorted(path.name for path in shared.rglob("*")) == before
    if COMM.rank:
        assert lines == []
        return
    assert any(line.endswith("in 10 classes") and "1438 samples" in line for line in lines)
    assert "layers: weight1 [64, 128], bias1 [128], weight2 [128, 10], bias2 [10]" in lines
    sources = dict(line.split("  # ") for line in lines if "  # " in line)
    assert [sources[f"{line:<40}"] for line in ("epochs = 3", "batch = 100", "keep = 3")] == [
        "my.toml",
        "checkpoint",
        "default",
    ]
    assert tomllib.loads("\n".join(sources))["batch"] == 100


@pytest.mark.parametrize("seen", [["gpu 0"], [f"gpu {number}" for number in range(COMM.size)]], ids=["one", "enough"])
def test_ranks_that_share_a_gpu_are_reported(monkeypatch: pytest.MonkeyPatch, seen: list[str]) -> None:
    """Sharing is an error if there are enough GPUs for all ranks, and a note otherwise."""
    monkeypatch.setattr(local, "gpu_assignment", lambda device: local.GpuAssignment("gpu 0", tuple(seen)))
    gpu = SimpleNamespace(kind="cuda")
    if COMM.size == 1:
        assert machine.check_gpu_sharing(COMM, gpu) == []
    elif len(seen) == 1:
        assert len(machine.check_gpu_sharing(COMM, gpu)) == 1
        assert "share GPU gpu 0 (1 visible for" in machine.check_gpu_sharing(COMM, gpu)[0]
    else:
        with pytest.raises(AgreedError, match=rf"share GPU gpu 0 \({COMM.size} visible for {COMM.size} ranks\)"):
            machine.check_gpu_sharing(COMM, gpu)
    assert machine.check_gpu_sharing(COMM, Host()) == []


@pytest.mark.long
def test_saved_config_reproduces_the_run(shared: Path) -> None:
    first = train(shared / "first")
    text = (shared / "first" / "config.toml").read_text()
    settings = Config(**{**tomllib.loads(text), "out": str(shared / "second")})
    assert settings.seed == 5
    again = train(shared / "second", figure=True, **settings.lasting())
    assert again == first
    assert (shared / "second" / "training.png").stat().st_size > 10_000
