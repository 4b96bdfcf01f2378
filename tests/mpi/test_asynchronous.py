"""Training with presets over MPI: it learns, can be stopped, goes on, and is repeated bit for bit."""

from __future__ import annotations

import io
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from mpi4py import MPI
from rich.console import Console
from train_folders import *  # noqa: F403
from training import draw_nothing

from hpcdist.asynchrony.presets import PRESETS
from hpcdist.checkpoint import committed
from hpcdist.errors import AgreedError
from hpcdist.train.asynchronous import driver
from hpcdist.train.loop import Outcome

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.digits,
    pytest.mark.skipif(MPI.COMM_WORLD.size < 2, reason="one serves, another learns"),
]

COMM = MPI.COMM_WORLD


@pytest.fixture(autouse=True)
def _no_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    draw_nothing(monkeypatch)


def train(out: Path, **settings: Any) -> Outcome:
    return driver.train(COMM, {"out": str(out), **settings})


def digest(out: Path) -> str:
    """Of the parameters at the end."""
    last = (out / "decisions.jsonl").read_text().splitlines()[-1]
    assert json.loads((out / "summary.json").read_text())["digest"] == json.loads(last)["digest"]
    return str(json.loads(last)["digest"])


class Soon:
    """Asks to stop after so many looks."""

    def __init__(self, looks: int) -> None:
        self.looks = looks

    @property
    def requested(self) -> bool:
        self.looks -= 1
        return self.looks < 0


@pytest.mark.sampled
@pytest.mark.parametrize("preset", PRESETS)
def test_digits_are_learnt_and_the_run_is_repeated(shared: Path, preset: str) -> None:
    outcome = train(shared / "run", preset=preset, epochs=8)
    assert outcome.completed
    assert outcome.test_accuracy is not None
    # Where workers never wait it depends on time: 30 runs on 3 ranks had 93.6 to 97.5 %.
    assert outcome.test_accuracy > (0.9 if preset == "decoupled-diloco" else 0.94)
    again = driver.train(COMM, {"out": str(shared / "again"), "replay": str(shared / "run/decisions.jsonl")})
    assert digest(shared / "again") == digest(shared / "run")
    assert again == outcome


def test_a_run_that_was_stopped_goes_on_and_is_repeated_as_a_whole(shared: Path) -> None:
    settings: dict[str, Any] = {"preset": "server", "epochs": 3, "out": str(shared / "run")}
    stopped = driver.train(COMM, settings, stop=Soon(500 if COMM.rank == COMM.size - 1 else 1 << 60))  # type: ignore[arg-type]
    assert not stopped.completed
    assert 0 < stopped.steps < 134
    assert len(committed(shared / "run/checkpoints")) == 1
    assert train(shared / "run", resume="auto").completed
    train(shared / "again", replay=str(shared / "run/decisions.jsonl"))
    assert digest(shared / "again") == digest(shared / "run")


def test_a_damaged_checkpoint_is_set_aside_for_the_one_before(shared: Path) -> None:
    settings: dict[str, Any] = {"preset": "local-sgd", "epochs": 2, "checkpoint_every": 30}
    train(shared, **settings)
    found = committed(shared / "checkpoints")
    if COMM.rank == 0:
        state = next(found[-1].glob("*.h5"))
        text = bytearray(state.read_bytes())
        text[len(text) // 2] ^= 255
        state.write_bytes(text)
    COMM.Barrier()
    assert train(shared, resume="auto", **settings).completed


def test_what_is_wrong_is_said_on_all_ranks(shared: Path) -> None:
    for settings, said in (
        ({"servers": COMM.size}, f"--servers {COMM.size} and --spares 0 leave no worker among {COMM.size} ranks"),
        ({"batch": 1, "preset": "fedavg"}, "--batch must be at least the number of workers .*, got 1"),
        ({"learning_rate": 1e30, "warmup": 0}, "training diverged"),
        ({"spares": 1}, "--spares requires a fault-tolerant job" if COMM.size > 2 else "leave no worker"),
        ({"replay": str(shared / "none")}, "No such file"),
    ):
        with pytest.raises(AgreedError, match=said):
            train(shared, **{"preset": "diloco", **settings})
        COMM.Barrier()
        if COMM.rank == 0:
            shutil.rmtree(shared / "checkpoints", ignore_errors=True)
        COMM.Barrier()


def test_the_first_server_says_who_waits_for_whom_and_whose_death_ends_the_run(shared: Path) -> None:
    text = io.StringIO()
    driver.train(COMM, {"preset": "ssp", "epochs": 1, "out": str(shared)}, Console(file=text))
    assert ("ssp: quorum=0, " in text.getvalue()) == (COMM.rank == 0)
    assert ("rank 0 serves the parameters, and a server failure ends the run" in text.getvalue()) == (COMM.rank == 0)
