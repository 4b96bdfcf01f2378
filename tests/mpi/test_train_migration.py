"""A run continues with all of its codec's state if the codec, or its method, has changed since the checkpoint."""

import io

import numpy as np
import pytest
from mpi4py import MPI
from rich.console import Console
from support.train_folders import cache
from support.training import final_bits, summary, train

from hpcdist import checkpoint
from hpcdist.optim.layers import layers_of
from hpcdist.sgd.reduction.matrices import ColumnLayout
from hpcdist.train.saving.state import TrainerState
from hpcdist.train.step.trainer import Trainer

__all__ = ["cache"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]

COMM = MPI.COMM_WORLD
SETTINGS = {"steps": 14, "warmup": 1, "checkpoint_every": 12}


def as_unmarked(shared, change=lambda arrays: arrays, **settings):
    """Train, and return a copy of step 12 that lacks the mark of today's methods, as 0.9.0's checkpoints do."""
    train(shared / "first", **SETTINGS, **settings)
    saved = checkpoint.inspect(shared / "first/checkpoints/step-00000012")
    metadata = {key: value for key, value in saved.metadata.items() if key != "methods"}
    with checkpoint.Store(COMM, shared / "old") as store:
        store.save(12, change(checkpoint.read(saved)), metadata)
    return str(shared / "old/step-00000012")


def resumed(out, path, **settings):
    said = io.StringIO()
    train(out, console=Console(file=said, width=999), resume=path, **SETTINGS, **settings)
    return COMM.bcast(said.getvalue())


@pytest.mark.parametrize(("before", "now"), [("levels", "onebit"), ("onebit", "levels")])
def test_a_residual_stays_with_its_parameter_if_the_codec_changes(shared, monkeypatch, before, now):
    train(shared / "first", codec=before, **SETTINGS)
    saved = checkpoint.inspect(shared / "first/checkpoints/step-00000012")
    (name,) = (name for name in saved.manifest.arrays if name.startswith("codec/"))
    step, found = Trainer.step, []

    def record(trainer, stop):
        layout = ColumnLayout(layers_of(trainer.model.shapes), trainer.model.output_axis, 0, trainer.model.size)
        found.append((TrainerState(trainer).shards()[name].copy(), layout.order))
        return step(trainer, stop)

    monkeypatch.setattr(Trainer, "step", record)
    resumed(shared / "next", str(saved.path), codec=now)
    residuals = {before: checkpoint.read(saved)[name], now: found[0][0]}
    assert residuals["levels"].any() or COMM.size == 1
    np.testing.assert_array_equal(residuals["onebit"], residuals["levels"][found[0][1]])


def test_old_directions_of_powersgd_are_kept_or_else_drawn(shared):
    def with_other_directions(arrays):
        name = next(name for name in arrays if "directions" in name)
        arrays["codec/directions/gone"] = arrays.pop(name)
        return arrays

    old = as_unmarked(shared, codec="powersgd")
    assert "new directions" in resumed(shared / "kept", old)
    assert final_bits(shared / "kept") == final_bits(shared / "first")
    resumed(shared / "drawn", as_unmarked(shared / "other", with_other_directions, codec="powersgd"))
    assert summary(shared / "drawn")["test_loss"] == pytest.approx(summary(shared / "first")["test_loss"], rel=0.1)


@pytest.mark.mpi(min_size=3)
def test_an_old_run_with_qsgd_leaves_the_algorithm_that_auto_chose(shared):
    old = as_unmarked(shared, codec="qsgd", algorithm="ring")
    saved = checkpoint.inspect(old)
    saved.metadata["configuration"]["algorithm"] = "auto"
    with checkpoint.Store(COMM, shared / "auto") as store:
        store.save(12, checkpoint.read(saved), saved.metadata)
    assert "rounds only twice" in resumed(shared / "next", str(shared / "auto/step-00000012"))
    assert summary(shared / "next")["execution"]["algorithm"] == "direct"
