"""Unwritable output, missing devices, takeovers and divergence end a training run on all ranks."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from support.train_folders import cache
from support.training import rows, train
from train_support import COMM, data, make_trainer, whole

from hpcdist.checkpoint import Fence, committed
from hpcdist.checkpoint.fence import OWNER
from hpcdist.data.dataset import Dataset
from hpcdist.device.host import Host
from hpcdist.device.kinds import KINDS
from hpcdist.errors import AgreedError
from hpcdist.train.output.log import Log, Row
from hpcdist.train.step.trainer import Trainer

__all__ = ["cache", "data", "whole"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]


def test_start_with_an_unwritable_output_does_not_take_over_another_run(shared: Path) -> None:
    train(shared / "live", epochs=1, checkpoint_every=5)
    owner = (shared / "live" / "checkpoints" / OWNER).read_bytes()
    if COMM.rank == 0:
        (shared / "file").touch()
    COMM.Barrier()
    with pytest.raises(AgreedError, match=r"--out: .*file is not a writable directory"):
        train(shared / "file", checkpoint_dir=str(shared / "live" / "checkpoints"), resume="auto")
    assert (shared / "live" / "checkpoints" / OWNER).read_bytes() == owner


def test_run_fails_if_every_step_was_skipped(shared: Path) -> None:
    with pytest.raises(AgreedError, match="all 15 steps were skipped because their gradients overflowed"):
        train(shared, epochs=1, precision="float16", loss_scale=1e30)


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


def test_takeover_by_another_run_raises_on_all_ranks(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    step = Trainer.step

    def replaced(trainer: Trainer, stop: bool) -> tuple[Row, bool]:
        if trainer.completed_steps == 12 and COMM.rank == 0:
            Fence(shared / "checkpoints")
        return step(trainer, stop)

    monkeypatch.setattr(Trainer, "step", replaced)
    with pytest.raises(AgreedError, match="taken over by another run"):
        train(shared, checkpoint_every=10, checkpoint_mode="wait")
    assert [path.name for path in committed(shared / "checkpoints")] == ["step-00000010"]
    assert not (shared / "summary.json").exists()


def test_a_run_without_an_interval_notices_a_takeover_before_its_end(shared, monkeypatch):
    step = Trainer.step
    taken = []

    def replaced(trainer, stop):
        taken.append(trainer.completed_steps)
        if trainer.completed_steps == 3 and COMM.rank == 0:
            Fence(shared / "checkpoints")
        return step(trainer, stop)

    monkeypatch.setattr(Trainer, "step", replaced)
    monkeypatch.setattr("hpcdist.train.output.record.REFRESH", 0)
    with pytest.raises(AgreedError, match="taken over by another run"):
        train(shared, checkpoint_every=0)
    assert len(taken) <= 6


def test_a_run_that_was_taken_over_leaves_the_best_checkpoint(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    step = Trainer.step

    def replaced(trainer: Trainer, stop: bool) -> tuple[Row, bool]:
        if trainer.completed_steps == 7 and COMM.rank == 0:
            Fence(shared / "checkpoints")
        return step(trainer, stop)

    monkeypatch.setattr(Trainer, "step", replaced)
    with pytest.raises(AgreedError, match="taken over by another run"):
        train(shared, eval_every=5, validation=0.1)
    assert [path.name for path in committed(shared / "best")] == ["step-00000005"]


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
    trainer.weights.master[0] = np.nan
    with pytest.raises(AgreedError, match="the loss became nan in step 1"):
        trainer.step()
    trainer.close()


# --- optimizers, policies, precision, buckets ---


def test_persistently_infinite_gradients_end_the_run(shared: Path) -> None:
    with pytest.raises(AgreedError, match=r"steps in a row had infinite gradients.*lower --learning-rate"):
        train(shared / "out", precision="float16", loss_scale=1e30, epochs=9)
