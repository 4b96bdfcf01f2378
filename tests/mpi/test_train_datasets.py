"""Training on a user's data set: validation, consistency across ranks, and poor results."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
from rich.console import Console
from support.train_folders import cache
from support.training import train
from train_support import COMM

from hpcdist.checkpoint import committed, inspect
from hpcdist.data import dataset
from hpcdist.data.dataset import Dataset
from hpcdist.data.validation import validate_all
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import on_root
from hpcdist.train import inputs

__all__ = ["cache"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]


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
        validate_all(alone)
        kept = inspect(committed(shared / "run" / "checkpoints")[-1]).metadata["data"]
    assert kept == {"path": path, "digest": alone.digest, "classes": 4, "reading_rules": 4}


@pytest.mark.extra_ranks(2, 5)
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


needs_several = pytest.mark.mpi(min_size=2)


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
        log = train(shared / "run", epochs=1, **settings)
    assert log == train(shared / "one-copy", epochs=1, **settings)


@contextmanager
def monkeypatched_copy(path: Path) -> Iterator[dict[str, str]]:
    """Yield settings with one data set name for all ranks, which each rank resolves to its own copy."""
    open_here = inputs.Dataset.__init__
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inputs.Dataset, "__init__", lambda self, name, *rest: open_here(self, path, *rest))
        yield {"data": COMM.bcast(str(path))}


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


def test_non_finite_test_loss_fails_the_run_and_its_resume(shared: Path) -> None:
    path = for_all(lambda: data_set(shared / "data.h5"))
    wild = {"warmup": 0, "policy": "constant", "learning_rate": 1e30, "batch": 400, "epochs": 1}
    for _ in range(2):  # the checkpoint is saved before the evaluation, so the second start resumes from it
        with pytest.raises(AgreedError, match=r"the test loss became (nan|inf) after step 1: training diverged"):
            train(shared / "run", data=path, checkpoint_every=1, resume="auto", **wild)
        assert len(committed(shared / "run" / "checkpoints")) == 1
        assert not (shared / "run" / "summary.json").exists()


def test_summary_notes_when_the_model_did_not_learn(shared: Path) -> None:
    path = for_all(lambda: data_set(shared / "data.h5"))
    said = io.StringIO()
    train(shared / "run", data=path, warmup=0, policy="constant", learning_rate=30.0, console=Console(file=said))
    if COMM.rank == 0:
        (note,) = json.loads((shared / "run" / "summary.json").read_text())["notes"]
        assert "gives 1.39: the model did not learn. Likely causes: too high a --learning-rate (30)" in note


def test_plotting_failure_does_not_lose_the_results(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise RuntimeError("latex was not found")

    monkeypatch.setattr("hpcdist.train.output.figure.draw", fail)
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
