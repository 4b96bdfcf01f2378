"""Training on any world size: matching losses, bitwise reproducibility, and errors raised on all ranks."""

from __future__ import annotations

import io
import json
import os
import shutil
import signal
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import h5py
import numpy as np
import pytest
from mpi4py import MPI
from rich.console import Console
from train_folders import *  # noqa: F403
from training import SHORT, alone, close, die_after, rows, train

import hpcdist
from hpcdist.algorithms import ALLREDUCE, SHARED
from hpcdist.checkpoint import Fence, committed, inspect, read
from hpcdist.checkpoint.fence import OWNER
from hpcdist.checkpoint.partner import PartnerCopies
from hpcdist.checkpoint.writer import claim
from hpcdist.data import dataset
from hpcdist.data.dataset import Dataset
from hpcdist.device import local
from hpcdist.device.host import Host
from hpcdist.device.kinds import KINDS
from hpcdist.errors import AgreedError
from hpcdist.models import MODELS
from hpcdist.mpi import machine
from hpcdist.mpi.collective_errors import on_root
from hpcdist.train import dry_run, evaluate, inputs, loop, setup
from hpcdist.train.config import Config
from hpcdist.train.log import Log, Row
from hpcdist.train.signals import StopRequest
from hpcdist.train.trainer import SCORES, Execution, Trainer
from hpcdist.transport import node_memory, shared_memory
from hpcdist.transport.mpi import transport_of
from hpcdist.tuning.auto import ENVIRONMENT
from hpcdist.tuning.table import Bracket, Rule, Selection

pytestmark = [pytest.mark.mpi, pytest.mark.digits]

COMM = MPI.COMM_WORLD


def make_trainer(data: Dataset, comm: MPI.Intracomm = COMM, **settings: Any) -> Trainer:
    config = Config(**{**SHORT, **settings})
    model = MODELS[config.model](data.sample_shape, data.classes)
    return Trainer(comm, config, model, data, Execution(comm.size, "auto", (("auto", None),), None, 1))


@pytest.fixture(scope="module")
def whole(cache: None) -> list[Row]:
    """Return the log of an uninterrupted reference run."""
    with tempfile.TemporaryDirectory() as folder:
        log = train(Path(COMM.bcast(folder)))
        COMM.Barrier()
    return log


@pytest.fixture
def data() -> Iterator[Dataset]:
    with setup.open_data(COMM, Config()) as opened:
        yield opened


@pytest.mark.sampled
@pytest.mark.parametrize("algorithm", ["ring", "binary_blocks"])
def test_training_learns_the_digits_dataset(shared: Path, algorithm: str) -> None:
    train(shared, epochs=6, batch=32, warmup=40, algorithm=algorithm)
    summary = json.loads((shared / "summary.json").read_text())
    assert summary["completed"]
    assert summary["test_accuracy"] >= 0.96
    assert summary["execution"]["algorithm"] == algorithm


@pytest.mark.sampled
@pytest.mark.paired
@pytest.mark.parametrize("model", ["softmax", "mlp", "convnet"])
@pytest.mark.parametrize("algorithm", ALLREDUCE)
def test_losses_match_a_single_rank_within_rounding(shared: Path, algorithm: str, model: str) -> None:
    together = train(shared / "together", algorithm=algorithm, model=model, epochs=1)
    assert execution(shared / "together")["algorithm"] == algorithm
    assert close(together, alone(shared, model=model, epochs=1))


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


def test_profile_reports_the_time_breakdown(shared: Path) -> None:
    said = io.StringIO()
    train(shared, console=Console(file=said, width=500), epochs=1, profile=True)
    if COMM.rank == 0:
        assert "a step takes" in said.getvalue()
        assert "forward and backward" in said.getvalue()
        events = [event for event in json.loads((shared / "profile.json").read_text())["traceEvents"] if "dur" in event]
        assert {event["pid"] for event in events} == {*range(COMM.size)}
        assert min(event["dur"] for event in events) >= 0
        assert (shared / "profile.png").stat().st_size > 10_000
        (shared / "next" / "profile.json").mkdir(parents=True)
    COMM.Barrier()
    train(shared / "next", console=Console(file=said, width=500), epochs=1, profile=True)  # it must still succeed
    assert ("could not write the profile: " in said.getvalue()) == (COMM.rank == 0)


def test_training_is_bitwise_reproducible(shared: Path) -> None:
    assert train(shared / "first") == train(shared / "second")


@pytest.mark.every_size
def test_parameters_are_bitwise_identical_on_all_ranks(data: Dataset) -> None:
    trainer = make_trainer(data, batch=7)
    for _ in range(5):
        trainer.step()
    assert len(set(COMM.allgather(trainer.parameters.tobytes()))) == 1
    trainer.close()


@pytest.mark.every_size
def test_checkpoint_stores_each_layer_by_name(shared: Path) -> None:
    train(shared, checkpoint_every=30)
    arrays = inspect(committed(shared / "checkpoints")[-1]).manifest.arrays
    layers = {"weight1": (64, 128), "bias1": (128,), "weight2": (128, 10), "bias2": (10,)}
    wanted = {f"{of}/{name}": shape for of in ("parameters", "optimizer/velocity") for name, shape in layers.items()}
    assert {name: entry.shape for name, entry in arrays.items()} == {**wanted, "optimizer/steps": (1,)}


@pytest.mark.every_size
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


def test_start_with_an_unwritable_output_does_not_take_over_another_run(shared: Path) -> None:
    train(shared / "live", epochs=1, checkpoint_every=5)
    owner = (shared / "live" / "checkpoints" / OWNER).read_bytes()
    if COMM.rank == 0:
        (shared / "file").touch()
    COMM.Barrier()
    with pytest.raises(AgreedError, match=r"--out: .*file is not a writable directory"):
        train(shared / "file", checkpoint_dir=str(shared / "live" / "checkpoints"), resume="auto")
    assert (shared / "live" / "checkpoints" / OWNER).read_bytes() == owner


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


def test_run_fails_if_every_step_was_skipped(shared: Path) -> None:
    with pytest.raises(AgreedError, match="all 15 steps were skipped because their gradients overflowed"):
        train(shared, epochs=1, precision="float16", loss_scale=1e30)


@pytest.mark.parametrize("policy", ["cosine", "grow-batch"])
def test_total_step_count_is_known_in_advance(data: Dataset, policy: str) -> None:
    trainer = make_trainer(data, batch=90, epochs=3, policy=policy)
    left = [trainer.total]
    while trainer.seen < trainer.samples:
        trainer.step()
        trainer.__dict__.pop("total", None)
        left.append(trainer.total)
    assert set(left) == {trainer.done}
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


def test_batch_can_be_smaller_than_the_world_size(data: Dataset) -> None:
    together, alone = make_trainer(data, batch=1), make_trainer(data, MPI.COMM_SELF, batch=1)
    for _ in range(20):
        assert together.step()[0].loss == pytest.approx(alone.step()[0].loss, rel=1e-4)
    together.close()
    alone.close()


def test_resume_is_bitwise_exact(shared: Path) -> None:
    whole = train(shared / "whole", checkpoint_every=13, keep=99)
    for path in committed(shared / "whole" / "checkpoints"):
        out = shared / path.name
        assert train(out, resume=str(path)) == whole[inspect(path).step :]


@pytest.mark.every_size
def test_resume_on_a_different_world_size(shared: Path) -> None:
    before = train(shared / "before", checkpoint_every=10, keep=99)
    path = shared / "before" / "checkpoints" / "step-00000010"
    if COMM.rank:
        return
    after = train(shared / "alone", MPI.COMM_SELF, resume=str(path))
    assert [row.step for row in after] == list(range(11, 31))
    assert [row.loss for row in after] == pytest.approx([row.loss for row in before[10:]], rel=2e-5)


def test_resume_reuses_the_stored_algorithm(shared: Path) -> None:
    train(shared, checkpoint_every=10)
    chosen = json.loads((shared / "summary.json").read_text())["execution"]
    path = committed(shared / "checkpoints")[0]
    stored = inspect(path).metadata["execution"]
    assert chosen.pop("segment_nbytes") == stored["plans"][0][1]  # only the summary has this key
    assert {**stored, "threads": 0} == {**chosen, "threads": 0}
    assert stored["algorithm"] in (*ALLREDUCE, SHARED)
    assert len(stored["topology"]) == COMM.size


@pytest.mark.sampled
@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize(
    ("before", "after"), [("cache=2", "cache=8"), ("cache=8", "cache=2"), ("node=2", "node=2,nics=2")]
)
def test_resume_is_exact_if_the_ranks_are_bound_to_other_cores(shared, monkeypatch, before, after):
    def train_on(topology, out, **options):
        monkeypatch.setenv("HPCDIST_TOPOLOGY", topology)
        comm = COMM.Dup()
        rows = train(shared / out, comm, **options)
        comm.Free()
        return rows

    whole = train_on(before, "whole", checkpoint_every=10)
    assert train_on(after, "next", resume=str(shared / "whole" / "checkpoints" / "step-00000010")) == whole[10:]
    assert execution(shared / "next") == execution(shared / "whole")
    assert (execution(shared / "whole")["domains"] is None) == (before != "cache=2")


def execution(out: Path) -> dict[str, Any]:
    return json.loads((out / "summary.json").read_text())["execution"]


def test_ranks_of_a_node_reduce_gradients_in_shared_memory(shared: Path) -> None:
    by_itself = train(shared / "auto", epochs=1)
    assert (execution(shared / "auto")["algorithm"] == SHARED) == (COMM.size > 1)
    asked = train(shared / "asked", epochs=1, algorithm=SHARED)
    assert execution(shared / "asked")["algorithm"] == SHARED
    assert asked == by_itself


def test_selection_table_takes_precedence_over_shared_memory(shared: Path) -> None:
    table = shared / "table.json"
    if COMM.rank == 0:
        Selection((Rule(COMM.size, 1, "float32", (Bracket(None, "tree"),)),)).write(table)
    COMM.Barrier()
    train(shared / "out", epochs=1, selection=str(table))
    assert execution(shared / "out")["algorithm"] == "tree"


@pytest.mark.parametrize("asked", ["", "tree"], ids=["without a table", "with a table"])
@pytest.mark.long
def test_adding_or_removing_a_selection_table_does_not_affect_a_resumed_run(
    shared: Path, monkeypatch: pytest.MonkeyPatch, asked: str
) -> None:
    table = shared / "table.json"
    if COMM.rank == 0:
        Selection((Rule(COMM.size, 1, "float32", (Bracket(None, "tree"),)),)).write(table)
    COMM.Barrier()
    with monkeypatch.context() as patch:
        patch.setenv(ENVIRONMENT, str(table) if asked else "")
        whole = train(shared / "whole", checkpoint_every=10)
    if asked:
        assert execution(shared / "whole")["algorithm"] == asked
    monkeypatch.setenv(ENVIRONMENT, "" if asked else str(table))
    after = train(shared / "next", resume=str(shared / "whole" / "checkpoints" / "step-00000010"))
    assert after == whole[10:]
    assert execution(shared / "next") == execution(shared / "whole")


@pytest.mark.skipif(COMM.size == 1, reason="one rank shares memory with nobody")
@pytest.mark.parametrize("last", [8 * SCORES, shared_memory.SLOTS * shared_memory.LINE], ids=["an array", "flags"])
def test_partial_allocations_are_released_when_shared_memory_runs_out(
    data: Dataset, monkeypatch: pytest.MonkeyPatch, last: int
) -> None:
    allocate, ended = shared_memory.SharedMemoryPool.allocate, []

    def until(home: shared_memory.SharedMemoryPool, nbytes: int, what: str, refusal: str | None = None) -> Any:
        if nbytes == last or ended:
            ended.append(what)
            raise shared_memory.SharedMemoryError("no room")
        return allocate(home, nbytes, what, refusal)

    monkeypatch.setattr(shared_memory.SharedMemoryPool, "allocate", until)
    comm = COMM.Dup()
    trainer = make_trainer(data, comm)
    assert trainer.plan.algorithm in ALLREDUCE
    assert trainer.notes == ["gradients are not reduced in shared memory: no room"]
    assert transport_of(comm).shared_pool.allocations == []
    trainer.close()
    with pytest.raises(AgreedError, match="no room"):
        make_trainer(data, comm, algorithm=SHARED)
    comm.Free()


@pytest.mark.skipif(COMM.size == 1, reason="one rank shares memory with nobody")
@pytest.mark.long
def test_insufficient_shared_memory_falls_back_to_messages_with_a_note(
    shared: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    whole = train(shared / "whole", checkpoint_every=10)
    monkeypatch.setattr(node_memory, "available_memory", lambda: 0)
    resumed = {**SHORT, "out": str(shared / "next"), "resume": str(shared / "whole" / "checkpoints" / "step-00000010")}
    loop.train(COMM, resumed, Console())
    assert execution(shared / "next")["algorithm"] in ALLREDUCE
    assert [row.loss for row in rows(shared / "next")] == pytest.approx([row.loss for row in whole[10:]], rel=2e-5)
    if COMM.rank == 0:
        said = capsys.readouterr().out
        assert "note: gradients are not reduced in shared memory: " in said
        assert "of shared memory, but" in said
        assert f"the gradient reduction order changed (algorithm {SHARED} -> " in said
    with pytest.raises(AgreedError, match="of shared memory, but"):
        train(shared / "asked", algorithm=SHARED)


def test_closing_the_trainer_releases_its_shared_memory(data: Dataset) -> None:
    hpcdist.release(COMM)  # free allocations left by earlier tests
    make_trainer(data, algorithm=SHARED).close()
    assert hpcdist.release(COMM) == 0


def test_stop_request_on_one_rank_stops_all_with_a_checkpoint(whole: list[Row], shared: Path) -> None:
    class Asked:
        requested = COMM.rank == COMM.size - 1

    out = shared / "stopped"
    settings = {**SHORT, "out": str(out)}
    fence = on_root(COMM, lambda: claim(Config(**settings).checkpoints))
    with setup.started(COMM, settings, fence, Console(quiet=True), explain=False) as run:
        results = setup.open_results(run, Console(quiet=True))
        outcome = loop.steps(run, results, Asked())  # type: ignore[arg-type]
    if results:
        results.close()
    assert (outcome.completed, outcome.steps) == (False, 1)  # an immediate stop request still completes one step
    COMM.Barrier()
    assert not (out / "summary.json").exists()
    assert train(out, resume="auto") == whole


@pytest.mark.sampled
@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM, signal.SIGINT])
def test_signal_stops_training_with_a_checkpoint(
    shared: Path, number: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = Trainer.step

    def signalled(trainer: Trainer, stop: bool) -> tuple[Row, bool]:
        if trainer.done == 11 and COMM.rank == COMM.size - 1:
            os.kill(os.getpid(), number)
        return step(trainer, stop)

    monkeypatch.setattr(Trainer, "step", signalled)
    with StopRequest() as stop:
        outcome = loop.train(COMM, {**SHORT, "out": str(shared)}, stop=stop)
    assert not outcome.completed
    assert outcome.steps in (12, 13)  # the rank may have polled just before the signal
    assert json.loads((shared / "stopped.json").read_text())["steps"] == outcome.steps  # job scripts check this file
    assert [inspect(path).step for path in committed(shared / "checkpoints")] == [outcome.steps]


def test_unwritable_checkpoint_directory_raises_on_all_ranks(shared: Path) -> None:
    if COMM.rank == 0:
        (shared / "file").touch()
    COMM.Barrier()
    with pytest.raises(AgreedError, match="rank 0"):
        train(shared, checkpoint_dir=str(shared / "file" / "checkpoints"))


def test_missing_device_on_one_rank_raises_on_all(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> Host:
        raise RuntimeError("there is none here")

    monkeypatch.setitem(KINDS, "rare", fail if COMM.rank == COMM.size - 1 else Host)
    with pytest.raises(AgreedError, match=f"rank {COMM.size - 1}: RuntimeError: there is none here"):
        train(shared, device="rare")
    assert not (shared / "checkpoints").exists()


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


def test_takeover_by_another_run_raises_on_all_ranks(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    step = Trainer.step

    def replaced(trainer: Trainer, stop: bool) -> tuple[Row, bool]:
        if trainer.done == 12 and COMM.rank == 0:
            Fence(shared / "checkpoints")
        return step(trainer, stop)

    monkeypatch.setattr(Trainer, "step", replaced)
    with pytest.raises(AgreedError, match="taken over by another run"):
        train(shared, checkpoint_every=10, checkpoint_mode="wait")
    assert [path.name for path in committed(shared / "checkpoints")] == ["step-00000010"]
    assert not (shared / "summary.json").exists()


def test_start_that_conflicts_with_existing_checkpoints_is_rejected(shared: Path) -> None:
    train(shared, checkpoint_every=10)
    with pytest.raises(AgreedError, match="holds checkpoints of a run that went further"):
        train(shared)
    with pytest.raises(AgreedError, match="seed 5 -> 6"):
        train(shared, resume="auto", seed=6)
    with pytest.raises(AgreedError, match="has already processed 2876 samples, but --epochs 1 ends after 1438"):
        train(shared, resume="auto", epochs=1)
    with pytest.raises(AgreedError, match="went further than step 10"):
        train(shared, resume=str(shared / "checkpoints" / "step-00000010"))


WRONG = [{"seed": 6}, {"epochs": 1}, {"data": "other"}, {"model": "softmax"}, {"resume": "never"}]


@pytest.mark.sampled
@pytest.mark.parametrize("wrong", WRONG, ids=str)
def test_rejected_start_leaves_the_checkpoint_directory_unchanged(shared: Path, wrong: dict[str, Any]) -> None:
    """A run that is using the directory keeps ownership, and damaged checkpoints are not moved."""
    train(shared, checkpoint_every=10)
    directory = shared / "checkpoints"
    if COMM.rank == 0:
        (directory / "step-00000999").touch()
    COMM.Barrier()
    before = (directory / OWNER).read_text(), sorted(directory.rglob("*"))
    with pytest.raises(AgreedError):
        train(shared, **{"resume": "auto", **wrong})
    assert ((directory / OWNER).read_text(), sorted(directory.rglob("*"))) == before
    COMM.Barrier()


def test_checkpoints_written_just_before_a_takeover_are_used(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = train(shared / "whole", checkpoint_every=10)
    preflight = setup.preflight

    def preflight_and_wait(*arguments: Any) -> None:
        preflight(*arguments)
        if COMM.rank == 0:
            shutil.copytree(shared / "whole" / "checkpoints", shared / "late" / "checkpoints")
        COMM.Barrier()

    monkeypatch.setattr(loop, "preflight", preflight_and_wait)
    assert train(shared / "late", resume="auto") == []
    assert json.loads((shared / "late" / "summary.json").read_text())["resumed_from"] == len(whole)


def test_resume_skips_a_damaged_checkpoint(shared: Path, capsys: pytest.CaptureFixture[str]) -> None:
    whole = train(shared, checkpoint_every=10, checkpoint_writers=COMM.size)
    directory = shared / "checkpoints"
    if COMM.rank == 0:
        flip_a_parameter(directory / "step-00000030")
    COMM.Barrier()
    outcome = loop.train(COMM, {**SHORT, "out": str(shared), "resume": "auto"}, Console())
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


def test_resume_from_a_directory_of_checkpoints_suggests_one_of_them(shared: Path) -> None:
    train(shared, checkpoint_every=10)
    with pytest.raises(AgreedError, match=r"is a directory of checkpoints: give one of them, such as .*step-00000030"):
        train(shared / "next", resume=str(shared / "checkpoints"))


def test_log_write_failure_raises_on_all_ranks(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    append = Log.append

    def fail(log: Log, row: Row) -> None:
        if row.step == 7:
            log._error = OSError(28, "No space left on device", "log.csv")
        append(log, row)

    monkeypatch.setattr(Log, "append", fail)
    with pytest.raises(AgreedError, match=r"rank 0: OSError: .*No space left on device: 'log.csv'"):
        train(shared)
    COMM.Barrier()
    assert len(rows(shared)) == 6
    assert not (shared / "summary.json").exists()


def test_divergence_raises_on_all_ranks(data: Dataset) -> None:
    trainer = make_trainer(data)
    trainer.parameters[0] = np.nan
    with pytest.raises(AgreedError, match="the loss became nan in step 1"):
        trainer.step()
    trainer.close()


@pytest.mark.long
def test_saved_config_reproduces_the_run(shared: Path) -> None:
    first = train(shared / "first")
    text = (shared / "first" / "config.toml").read_text()
    settings = Config(**{**tomllib.loads(text), "out": str(shared / "second")})
    assert settings.seed == 5
    again = train(shared / "second", figure=True, **settings.lasting())
    assert again == first
    assert (shared / "second" / "training.png").stat().st_size > 10_000


# --- optimizers, policies, precision, buckets ---

WAYS = [
    {"optimizer": "sgd", "policy": "one-cycle", "split": True},
    {"optimizer": "nesterov", "policy": "grow-batch", "precision": "float16", "codec": "qsgd", "warmup": 2},
    {"optimizer": "lars", "policy": "seesaw", "split": True, "bucket_bytes": 1000},
    {"optimizer": "lars", "codec": "dgc:0.05", "precision": "float16", "clip": 1.0, "warmup": 8},
    {"optimizer": "lamb", "policy": "polynomial", "precision": "bfloat16", "split": True},
    {"optimizer": "adam", "policy": "triangular", "clip": 0.5, "accumulate": 3, "codec": "powersgd", "warmup": 2},
    {"optimizer": "adamw", "policy": "steps", "precision": "float16", "loss_scale": 1024.0},
    {"optimizer": "rmsprop", "policy": "constant", "reference_batch": 50, "split": True, "accumulate": 2},
    {"optimizer": "momentum", "codec": "topk:0.05", "bucket_bytes": 1, "warmup": 2},
    {"optimizer": "momentum", "codec": "signsgd", "precision": "bfloat16", "warmup": 2},
]


@pytest.mark.sampled
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.get("codec") or way["optimizer"])
def test_resume_is_bitwise_exact_for_each_feature_combination(shared: Path, way: dict[str, Any]) -> None:
    whole = train(shared / "whole", **way, epochs=1, checkpoint_every=7)
    checkpoint = shared / "whole" / "checkpoints" / "step-00000007"
    assert train(shared / "next", **way, epochs=1, resume=str(checkpoint)) == whole[7:]
    assert whole[-1].test_loss is not None
    assert whole[-1].test_loss < 2.0


def test_error_feedback_state_resumes_on_a_different_world_size(shared: Path) -> None:
    train(shared / "whole", codec="topk:0.05", checkpoint_every=10, keep=9, warmup=2)
    checkpoint = shared / "whole" / "checkpoints" / "step-00000010"
    state = read(inspect(checkpoint))
    assert COMM.size == 1 or any(values.any() for name, values in state.items() if name == "codec/lost")
    test_loss = alone(shared, resume=str(checkpoint))[-1].test_loss
    assert test_loss is not None
    assert test_loss < 1.0


@pytest.mark.skipif(COMM.size == 1, reason="one rank owns all")
def test_sharded_optimizer_resumes_on_fewer_ranks_and_unsharded(shared: Path) -> None:
    whole = train(shared / "whole", optimizer="adam", split=True, checkpoint_every=10)
    checkpoint = str(shared / "whole" / "checkpoints" / "step-00000010")
    part = COMM.Split(COMM.rank < COMM.size - 1)
    if COMM.rank < COMM.size - 1:
        fewer = train(shared / "fewer", part, optimizer="adam", split=True, resume=checkpoint)
        assert [row.loss for row in fewer] == pytest.approx([row.loss for row in whole[10:]], rel=1e-4)
    part.Free()
    COMM.Barrier()
    alike = train(shared / "alike", optimizer="adam", split=False, algorithm="ring", resume=checkpoint)
    assert [row.loss for row in alike] == pytest.approx([row.loss for row in whole[10:]], rel=1e-4)


def test_overflow_on_one_rank_skips_the_step_on_all(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    backward = Trainer._backward

    def overflows(trainer: Trainer, mine: Any, scale: float) -> Any:
        if trainer.done == 3 and COMM.rank == COMM.size - 1:
            ready, trainer._ready = trainer._ready, lambda name: (trainer.gradient.fill(np.inf), ready(name))
        found = backward(trainer, mine, scale)
        trainer.__dict__.pop("_ready", None)
        return found

    monkeypatch.setattr(Trainer, "_backward", overflows)
    log = train(shared / "out", precision="float16", bucket_bytes=0)
    assert [row.step for row in log if row.learning_rate == 0] == [4]
    assert log[-1].test_loss < 1.0


def test_persistently_infinite_gradients_end_the_run(shared: Path) -> None:
    with pytest.raises(AgreedError, match=r"steps in a row had infinite gradients.*lower --learning-rate"):
        train(shared / "out", precision="float16", loss_scale=1e30, epochs=9)


# --- data set validation and consistency across ranks ---


def data_set(path: Path, samples: int = 400, **values: float) -> Path:
    """Write samples with 8 features in 4 classes, the first 80 as the test set; `y120=-1` sets a training label."""
    x = np.random.default_rng(0).normal(size=(samples, 8)).astype(np.float32)
    y = np.arange(samples) % 4
    for name, value in values.items():
        (y[80:] if name[0] == "y" else x[80:, 0])[int(name[1:])] = value
    with h5py.File(path, "w") as file:
        for split, part in (("train", slice(80, None)), ("test", slice(80))):
            file[f"{split}/x"], file[f"{split}/y"] = x[part], y[part]
    return path


def for_all(make: Callable[[], Path]) -> str:
    """Create a file on rank 0 and return its path on all ranks."""
    return str(on_root(COMM, make))


def test_custom_hdf5_dataset_trains_and_its_digest_is_stored(shared: Path) -> None:
    path = for_all(lambda: data_set(shared / "data.h5"))
    train(shared / "run", data=path, epochs=1, checkpoint_every=2)
    with Dataset(Path(path)) as alone:
        alone.validate_all()
        kept = inspect(committed(shared / "run" / "checkpoints")[-1]).metadata["data"]
    assert kept == {"path": path, "digest": alone.digest, "classes": 4}


@pytest.mark.every_size
def test_invalid_data_is_rejected_on_all_ranks_with_index_and_value(
    shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dataset, "BLOCK", 1 << 10)  # so that only one rank reads the invalid value
    for number, (wrong, said) in enumerate(
        (({"y120": -1}, r"train/y\[120\] is -1"), ({"x319": np.nan}, r"train/x\[319, 0\] is nan"))
    ):
        path = for_all(lambda wrong=wrong, number=number: data_set(shared / f"{number}.h5", **wrong))
        with pytest.raises(AgreedError, match=said):
            train(shared / "run", data=path)
    assert not (shared / "run").exists()


def test_resume_rejects_a_changed_dataset(shared: Path) -> None:
    path = for_all(lambda: data_set(shared / "data.h5"))
    train(shared / "run", data=path, epochs=1, checkpoint_every=2)
    for_all(lambda: data_set(shared / "data.h5", y100=3))
    with pytest.raises(AgreedError, match="was trained on other data"):
        train(shared / "run", data=path, epochs=2, resume="auto")


needs_several = pytest.mark.skipif(COMM.size == 1, reason="takes two ranks that differ")


@needs_several
@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"samples": 399}, r"the data set must be the same on all ranks, but .*\(319,\)"),
        (
            {"y100": 3},
            r"the digest of the data set must be the same on all ranks, but .*: '[0-9a-f]{16}'; rank {last}: ",
        ),
    ],
    ids=["size", "contents"],
)
def test_differing_dataset_copies_are_rejected_on_all_ranks(shared: Path, wrong: dict[str, Any], said: str) -> None:
    last = COMM.size - 1
    path = data_set(shared / f"{COMM.rank}.h5", **(wrong if COMM.rank == last else {}))
    with monkeypatched_copy(path) as settings, pytest.raises(AgreedError, match=said.replace("{last}", str(last))):
        train(shared / "run", **settings)
    assert not (shared / "run").exists()


@needs_several
def test_identical_per_rank_dataset_copies_are_accepted(shared: Path) -> None:
    path = data_set(shared / f"{COMM.rank % 2}-of-{COMM.rank}.h5")
    with monkeypatched_copy(path) as settings:
        train(shared / "run", epochs=1, **settings)


@contextmanager
def monkeypatched_copy(path: Path) -> Iterator[dict[str, str]]:
    """Yield settings with one data set name for all ranks, which each rank resolves to its own copy."""
    open_here = inputs.Dataset
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inputs, "Dataset", lambda name, *rest: open_here(path, *rest))
        yield {"data": "copy.h5"}


@needs_several
@pytest.mark.parametrize(
    ("settings", "said"),
    [({"epochs": 3}, "--epochs must be the same on all ranks, but"), ({"keep": 9}, "--keep must be .*'not given'")],
    ids=["other", "more"],
)
def test_mismatched_settings_are_rejected_with_ranks_and_values(
    shared: Path, settings: dict[str, Any], said: str
) -> None:
    with pytest.raises(AgreedError, match=said) as raised:
        train(shared / "run", **(settings if COMM.rank == COMM.size - 1 else {}))
    assert f"rank {COMM.size - 1}: {next(iter(settings.values()))}" in str(raised.value)
    assert not (shared / "run").exists()


def test_non_finite_test_loss_fails_the_run_without_a_checkpoint(shared: Path) -> None:
    path = for_all(lambda: data_set(shared / "data.h5"))
    wild = {"warmup": 0, "policy": "constant", "learning_rate": 1e30, "batch": 400, "epochs": 1}
    with pytest.raises(AgreedError, match=r"the test loss became (nan|inf) after step 1: training diverged"):
        train(shared / "run", data=path, checkpoint_every=1, **wild)
    assert not committed(shared / "run" / "checkpoints")
    assert not (shared / "run" / "summary.json").exists()


def test_summary_notes_when_the_model_did_not_learn(shared: Path) -> None:
    path = for_all(lambda: data_set(shared / "data.h5"))
    said = io.StringIO()
    train(shared / "run", data=path, warmup=0, policy="constant", learning_rate=30.0, console=Console(file=said))
    if COMM.rank == 0:
        (note,) = json.loads((shared / "run" / "summary.json").read_text())["notes"]
        assert "gives 1.39: the model did not learn. The likely cause is too high a --learning-rate (30)" in note


def test_plotting_failure_does_not_lose_the_results(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise RuntimeError("latex was not found")

    monkeypatch.setattr("hpcdist.train.figure.draw", fail)
    train(shared, figure=True, epochs=1)
    summary = json.loads((shared / "summary.json").read_text())
    assert summary["completed"]
    assert summary["notes"][-1].endswith("training.png could not be drawn: RuntimeError: latex was not found")


def test_dollar_signs_in_a_path_do_not_break_the_figure(shared: Path) -> None:
    path = for_all(lambda: data_set(shared / "a$b_$^{.h5"))
    train(shared / "run", data=path, figure=True, epochs=1)
    (note,) = json.loads((shared / "run" / "summary.json").read_text())["notes"]
    assert "is at chance level" in note  # the labels are random
    assert (shared / "run" / "training.png").exists()
