"""Asynchronous training over MPI: convergence, stopping, resuming and bitwise replay."""

from __future__ import annotations

import io
import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from mpi4py import MPI
from rich.console import Console
from support.train_folders import cache
from support.training import draw_nothing

from hpcdist.checkpoint import committed, inspect
from hpcdist.errors import AgreedError
from hpcdist.train import run as life_cycle
from hpcdist.train.asynchrony.passes import Passes
from hpcdist.train.asynchrony.presets import PRESETS
from hpcdist.train.method import Outcome
from hpcdist.transport.messenger import MpiMessenger

__all__ = ["cache"]  # fixtures

pytestmark = [
    pytest.mark.digits,
    pytest.mark.mpi(min_size=2),
]

COMM = MPI.COMM_WORLD


@pytest.fixture(autouse=True)
def _no_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    draw_nothing(monkeypatch)


def train(out: Path, **settings: Any) -> Outcome:
    return life_cycle.train(COMM, {"out": str(out), **settings})


def digest(out: Path) -> str:
    """Return the digest of the final parameters."""
    last = (out / "decisions.jsonl").read_text().splitlines()[-1]
    assert json.loads((out / "summary.json").read_text())["digest"] == json.loads(last)["digest"]
    return str(json.loads(last)["digest"])


@pytest.mark.sampled
@pytest.mark.parametrize("preset", PRESETS)
def test_each_preset_learns_digits_and_replays_exactly(shared: Path, preset: str) -> None:
    outcome = train(shared / "run", preset=preset, epochs=8)
    assert outcome.completed
    assert outcome.test_accuracy is not None
    # If workers never wait, accuracy depends on timing: 30 runs on 3 ranks gave 93.6 to 97.5 %.
    assert outcome.test_accuracy > (0.9 if preset == "decoupled-diloco" else 0.94)
    again = life_cycle.train(COMM, {"out": str(shared / "again"), "replay": str(shared / "run/decisions.jsonl")})
    assert digest(shared / "again") == digest(shared / "run")
    assert again == outcome


def test_stopped_run_resumes_and_replays_from_the_start(shared: Path, monkeypatch) -> None:
    stop, received, receive = SimpleNamespace(requested=False), [], MpiMessenger.receive

    def receive_and_count(messenger):
        received.extend(messages := receive(messenger))
        stop.requested = COMM.rank == 0 and len(received) >= 40  # the server's count does not depend on timing
        return messages

    monkeypatch.setattr(MpiMessenger, "receive", receive_and_count)
    settings: dict[str, Any] = {"preset": "server", "epochs": 3, "out": str(shared / "run")}
    stopped = life_cycle.train(COMM, settings, stop=stop)
    assert not stopped.completed
    assert 0 < stopped.steps < 134
    assert inspect(committed(shared / "run/checkpoints")[-1]).step >= stopped.steps
    assert train(shared / "run", resume="auto").completed
    train(shared / "again", replay=str(shared / "run/decisions.jsonl"))
    assert digest(shared / "again") == digest(shared / "run")


@pytest.mark.parametrize("preset", ["synchronous", "diloco"])
def test_a_resumed_run_continues_the_sample_order(shared: Path, monkeypatch, preset: str) -> None:
    trained, run = [], Passes.run

    def record_and_run(passes, worker, step, *arguments):
        trained.extend(passes.samples.of(worker, step).tolist())
        return run(passes, worker, step, *arguments)

    monkeypatch.setattr(Passes, "run", record_and_run)
    train(shared / "run", preset=preset, steps=12)
    train(shared / "run", steps=36, resume="auto")
    everything = COMM.allreduce(trained)
    assert len(set(everything)) == len(everything) == 36 * 32


def test_resume_skips_a_damaged_checkpoint(shared: Path) -> None:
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


def test_invalid_settings_and_divergence_raise_on_all_ranks(shared: Path) -> None:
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


def test_first_server_reports_the_preset_and_its_fault_tolerance(shared: Path) -> None:
    text = io.StringIO()
    life_cycle.train(COMM, {"preset": "ssp", "epochs": 1, "out": str(shared)}, Console(file=text))
    assert ("ssp: quorum=0, " in text.getvalue()) == (COMM.rank == 0)
    assert ("rank 0 serves the parameters, and a server failure ends the run" in text.getvalue()) == (COMM.rank == 0)
