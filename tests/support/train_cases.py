"""Tests that compare training on a device with training on the CPU.

The importing module provides three fixtures: `kind`, the name of the device kind; `path`, the data path for gradients;
and `slow`, a function that keeps the device busy for a while.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
from mpi4py import MPI
from rich.console import Console

from hpcdist.checkpoint import Store, committed, inspect, read
from hpcdist.checkpoint.partner import PartnerCopies
from hpcdist.data import text
from hpcdist.data.dataset import write
from hpcdist.device.kinds import by_name
from hpcdist.errors import AgreedError
from hpcdist.models import MODELS
from hpcdist.train.execution import Execution
from hpcdist.train.inputs import open_data
from hpcdist.train.settings.config import Config
from hpcdist.train.step.trainer import Trainer
from support.training import SHORT, close, die_after, train

COMM = MPI.COMM_WORLD
BRIEF: dict[str, Any] = {"epochs": 1, "checkpoint_every": 5, "keep": 99}  # 15 steps


@pytest.mark.parametrize("model", MODELS)
def test_device_losses_match_cpu_losses_up_to_rounding(shared: Path, kind: str, path: str, model: str) -> None:
    settings: dict[str, Any] = {"model": model, "epochs": 1}
    if model == "characters":
        settings["data"] = str(shared / "text.h5")
        if COMM.rank == 0:
            text.make(shared / "text.h5", "A sample is some characters in a row. " * 200)
        COMM.Barrier()
    here = train(shared / "here", **settings)
    there = train(shared / "there", device=kind, path=path, **settings)
    assert close(there, here)


def test_parameters_are_bitwise_identical_on_all_ranks(kind: str, path: str) -> None:
    config = Config(**{**SHORT, "batch": 7, "device": kind, "path": path})
    with open_data(COMM, config) as data:
        model = MODELS["mlp"](data.sample_shape, data.classes)
        trainer = Trainer(
            COMM, config, model, data, Execution(COMM.size, "auto", (("auto", None),), None, 1), by_name(kind)
        )
        for _ in range(5):
            trainer.step()
        assert trainer.plan.path == path
        assert len(set(COMM.allgather(trainer.device.get(trainer.weights.master).tobytes()))) == 1
        trainer.close()


def test_batches_smaller_than_the_number_of_ranks(shared: Path, kind: str) -> None:
    few = {"data": str(small_data(shared)), "batch": 1, "epochs": 2, "learning_rate": 0.01}
    assert close(train(shared / "there", device=kind, **few), train(shared / "here", **few))


def small_data(folder: Path) -> Path:
    """Write a dataset with a few samples and return its path."""
    if COMM.rank == 0:
        generator = np.random.default_rng(0)
        x, y = generator.random((12, 4, 4), np.float32), generator.integers(0, 3, 12)
        with h5py.File(folder / "small.h5", "w") as file:
            write(file, train=(x[:9], y[:9]), test=(x[9:], y[9:]), classes=3)
    COMM.Barrier()
    return folder / "small.h5"


def test_resume_on_the_device_is_bitwise_identical(shared: Path, kind: str) -> None:
    whole = train(shared / "whole", device=kind, **BRIEF)
    for checkpoint in committed(shared / "whole" / "checkpoints"):
        again = train(shared / checkpoint.name, device=kind, epochs=1, resume=str(checkpoint))
        assert again == whole[inspect(checkpoint).step :]


@pytest.mark.parametrize("to_device", [False, True], ids=["to the processor", "to the device"])
def test_resume_on_another_device_matches_up_to_rounding_and_prints_a_note(
    shared: Path, kind: str, to_device: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = ("cpu", kind) if to_device else (kind, "cpu")
    whole = train(shared / "whole", device=first, **BRIEF)
    checkpoint = shared / "whole" / "checkpoints" / "step-00000005"
    after = train(shared / "after", console=Console(), device=second, epochs=1, resume=str(checkpoint))
    assert close(after, whole[5:])
    if COMM.rank == 0:
        note = f"the device changed from {first} to {second}: results match up to rounding, not bit for bit"
        assert note in capsys.readouterr().out


def test_resume_on_another_device_requires_an_explicit_device_flag(shared: Path, kind: str) -> None:
    train(shared, device=kind, **BRIEF)
    with pytest.raises(AgreedError, match=f"trained with --device {kind}: pass that flag again, or pass --device cpu"):
        train(shared, resume="auto", epochs=1)


@pytest.mark.parametrize("how", [{}, {"checkpoint_mode": "wait"}, {"checkpoint_layout": "single"}], ids=str)
def test_checkpoint_mode_and_layout_do_not_change_the_saved_state(shared: Path, kind: str, how: dict[str, Any]) -> None:
    train(shared / "there", device=kind, checkpoint_writers=COMM.size, **BRIEF, **how)
    train(shared / "other", device=kind, **BRIEF)
    COMM.Barrier()
    state, other = (read(inspect(shared / run / "checkpoints" / "step-00000010")) for run in ("there", "other"))
    assert {name: array.tobytes() for name, array in state.items()} == {
        name: array.tobytes() for name, array in other.items()
    }


@pytest.mark.parametrize("background", [False, True], ids=["waiting", "in the background"])
def test_checkpoint_captures_the_state_at_the_time_of_the_save_call(
    shared: Path, kind: str, slow: Callable[[], None], background: bool
) -> None:
    device = by_name(kind)
    values = np.arange(120_000, dtype=np.float32).reshape(300, 400)
    arrays = {"values": device.put(values), "none": device.put(values[:0]), "number": device.put(np.array(7))}
    with Store(COMM, shared, background=background) as store:
        for step in range(1, 4):
            slow()
            arrays["values"] += 1  # queued behind the slow kernel
            store.save(step, arrays, {})
            arrays["values"] *= 2
            values = (values + 1) * 2
        store.wait()
        checkpoint, _ = store.newest()
        assert checkpoint
        np.testing.assert_array_equal(read(checkpoint)["values"], values / 2)
        slow()
        arrays["values"][...] = 0
        store.restore(checkpoint, arrays)
    np.testing.assert_array_equal(device.get(arrays["values"]), values / 2)
    assert device.get(arrays["number"]) == 7


def test_noncontiguous_device_array_raises_on_all_ranks(shared: Path, kind: str) -> None:
    whole = by_name(kind).put(np.arange(12.0).reshape(3, 4))
    with Store(COMM, shared) as store:
        with pytest.raises(AgreedError, match="ValueError: part is a device array that is not C-contiguous"):
            store.save(1, {"part": whole[:, :2]}, {})
        store.save(1, {"part": whole}, {})
        checkpoint, _ = store.newest() if store.wait() else (None, [])
        with pytest.raises(AgreedError, match="cannot be read into an array that is not C-contiguous"):
            store.restore(checkpoint, {"part": by_name(kind).put(np.empty((4, 3))).T})


def test_partner_copies_save_and_restore_device_arrays(shared: Path, kind: str, slow: Callable[[], None]) -> None:
    device = by_name(kind)
    values = np.arange(60_000, dtype=np.float32).reshape(300, 200)
    arrays = {"values": device.put(values), "number": device.put(np.array(7))}
    copies = PartnerCopies(COMM, "device", shared)
    slow()
    arrays["values"] += 1
    copies.save(3, arrays, {})
    slow()
    arrays["values"] *= 0
    found = copies.newest()
    assert found
    copies.restore(found, arrays)
    np.testing.assert_array_equal(device.get(arrays["values"]), values + 1)
    assert device.get(arrays["number"]) == 7
    copies.forget()
    copies.close()


def test_training_resumes_from_partner_copies(shared: Path, kind: str) -> None:
    whole = train(shared / "whole", device=kind, epochs=1)
    settings = {"epochs": 1, "device": kind, "partner_every": 3, "partner_dir": str(shared)}
    settings["checkpoint_every"] = 1000  # the default save of step 10 may or may not be committed in time
    die_after(11, shared / "out", **settings)
    assert train(shared / "out", resume="auto", **settings) == whole
    assert json.loads((shared / "out" / "summary.json").read_text())["resumed_from"] == 9
