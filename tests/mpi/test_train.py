"""Training on any world size: matching losses, bitwise reproducibility, stopping and resuming."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI
from support.train_folders import cache
from support.training import SHORT, alone, close, train
from train_support import COMM, data, execution, make_trainer, whole

from hpcdist.algorithms import ALLREDUCE, SHARED
from hpcdist.checkpoint import committed, inspect, read
from hpcdist.checkpoint.fence import OWNER
from hpcdist.data.dataset import Dataset
from hpcdist.errors import AgreedError
from hpcdist.sgd.gradients import Gradients
from hpcdist.train import run as life_cycle
from hpcdist.train.output.log import Row
from hpcdist.train.step.trainer import Trainer
from hpcdist.util.stop_request import StopRequest

__all__ = ["cache", "data", "whole"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]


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


def test_training_is_bitwise_reproducible(shared: Path) -> None:
    assert train(shared / "first") == train(shared / "second")


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_parameters_are_bitwise_identical_on_all_ranks(data: Dataset) -> None:
    trainer = make_trainer(data, batch=7)
    for _ in range(5):
        trainer.step()
    assert len(set(COMM.allgather(trainer.weights.master.tobytes()))) == 1
    trainer.close()


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_checkpoint_stores_each_layer_by_name(shared: Path) -> None:
    train(shared, checkpoint_every=30)
    arrays = inspect(committed(shared / "checkpoints")[-1]).manifest.arrays
    layers = {"weight1": (64, 128), "bias1": (128,), "weight2": (128, 10), "bias2": (10,)}
    wanted = {f"{of}/{name}": shape for of in ("parameters", "optimizer/velocity") for name, shape in layers.items()}
    assert {name: entry.shape for name, entry in arrays.items()} == {**wanted, "optimizer/steps": (1,)}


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


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_resume_on_a_different_world_size(shared: Path) -> None:
    before = train(shared / "before", checkpoint_every=10, keep=99)
    path = shared / "before" / "checkpoints" / "step-00000010"
    if COMM.rank:
        return
    after = train(shared / "alone", MPI.COMM_SELF, resume=str(path))
    assert [row.step for row in after] == list(range(11, 31))
    assert [row.loss for row in after] == pytest.approx([row.loss for row in before[10:]], rel=2e-5)


@pytest.mark.parametrize(("settings", "requested"), [({}, None), ({"segment": "4KiB"}, 4096)])
def test_a_resume_requests_only_a_segment_size_that_was_named(shared, monkeypatch, settings, requested) -> None:
    train(shared / "before", algorithm="ring", checkpoint_every=10, keep=99, **settings)
    seen = set()
    close = Trainer.close

    def note(trainer):
        seen.update(plan.collective.decision.requested_segment_nbytes for plan in trainer.gradients.plans)
        close(trainer)

    monkeypatch.setattr(Trainer, "close", note)
    train(shared / "after", resume=str(shared / "before" / "checkpoints" / "step-00000010"))
    assert seen == {requested}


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


def test_stop_request_on_one_rank_stops_all_with_a_checkpoint(whole: list[Row], shared: Path) -> None:
    class Asked:
        requested = COMM.rank == COMM.size - 1

    out = shared / "stopped"
    outcome = life_cycle.train(COMM, {**SHORT, "out": str(out)}, stop=Asked())  # type: ignore[arg-type]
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
        if trainer.completed_steps == 11 and COMM.rank == COMM.size - 1:
            os.kill(os.getpid(), number)
        return step(trainer, stop)

    monkeypatch.setattr(Trainer, "step", signalled)
    with StopRequest() as stop:
        outcome = life_cycle.train(COMM, {**SHORT, "out": str(shared)}, stop=stop)
    assert not outcome.completed
    assert outcome.steps in (12, 13)  # the rank may have polled just before the signal
    assert json.loads((shared / "stopped.json").read_text())["steps"] == outcome.steps  # job scripts check this file
    assert [inspect(path).step for path in committed(shared / "checkpoints")] == [10, outcome.steps]


def leave_unfinished(shared: Path) -> None:
    """Leave a run as a kill in its second epoch does, after the checkpoint of step 20."""
    train(shared, checkpoint_every=10)
    if COMM.rank == 0:
        shutil.rmtree(committed(shared / "checkpoints")[-1])
        for name in ("summary.json", "run.json"):
            (shared / name).unlink()
    COMM.Barrier()


def test_start_that_conflicts_with_existing_checkpoints_is_rejected(shared: Path) -> None:
    leave_unfinished(shared)
    with pytest.raises(AgreedError, match="holds checkpoints of a run that went further"):
        train(shared)
    with pytest.raises(AgreedError, match="seed 5 -> 6"):
        train(shared, resume="auto", seed=6)
    with pytest.raises(AgreedError, match="has already processed 1938 samples, but --epochs 1 ends after 1438"):
        train(shared, resume="auto", epochs=1)
    with pytest.raises(AgreedError, match="went further than step 10"):
        train(shared, resume=str(shared / "checkpoints" / "step-00000010"))


WRONG = [{"seed": 6}, {"epochs": 1}, {"data": "other"}, {"model": "softmax"}, {"resume": "never"}]


@pytest.mark.sampled
@pytest.mark.parametrize("wrong", WRONG, ids=str)
def test_rejected_start_leaves_the_checkpoint_directory_unchanged(shared: Path, wrong: dict[str, Any]) -> None:
    """A run that is using the directory keeps ownership, and damaged checkpoints are not moved."""
    leave_unfinished(shared)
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
    preflight = life_cycle.preflight

    def preflight_and_wait(*arguments: Any) -> life_cycle.TrainingRun:
        run = preflight(*arguments)
        if COMM.rank == 0:
            shutil.copytree(shared / "whole" / "checkpoints", shared / "late" / "checkpoints")
        COMM.Barrier()
        return run

    monkeypatch.setattr(life_cycle, "preflight", preflight_and_wait)
    assert train(shared / "late", resume="auto") == []
    assert json.loads((shared / "late" / "summary.json").read_text())["resumed_from"] == len(whole)


def test_resume_from_a_directory_of_checkpoints_suggests_one_of_them(shared: Path) -> None:
    train(shared, checkpoint_every=10)
    with pytest.raises(AgreedError, match=r"is a directory of checkpoints: give one of them, such as .*step-00000030"):
        train(shared / "next", resume=str(shared / "checkpoints"))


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


@pytest.mark.mpi(min_size=2)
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
    ready = Gradients.ready
    calls = itertools.count()

    def overflow_in_step_4(gradients: Gradients, name: str) -> None:
        if next(calls) // len(gradients.partition.layers) == 3 and COMM.rank == COMM.size - 1:
            gradients.local.fill(np.inf)
        ready(gradients, name)

    monkeypatch.setattr(Gradients, "ready", overflow_in_step_4)
    log = train(shared / "out", precision="float16", bucket_bytes=0)
    assert [row.step for row in log if row.learning_rate == 0] == [4]
    assert log[-1].test_loss < 1.0
