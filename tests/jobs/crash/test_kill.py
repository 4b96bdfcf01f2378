"""Tests that send SIGKILL and other signals to a training run at arbitrary moments and then resume it.

Every test run includes a few kill trials. Set HPCDIST_KILL_TRIALS=500 for an overnight run.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from support.crash import chain, job
from support.crash.job import log
from support.matrix import WHOLE

from hpcdist.checkpoint import committed, inspect
from hpcdist.kernels.extension import SWITCH

pytestmark = [pytest.mark.long, pytest.mark.digits]


TRIALS = int(os.environ.get("HPCDIST_KILL_TRIALS", "5"))  # the fifth sees what the ranks of a killed launcher saved
RANKS, EVERY, STEPS = 4 if WHOLE else 2, 3, 120
COMMAND = [sys.executable, "-m", "hpcdist"]
LAUNCH = [*COMMAND, "run", "-n", str(RANKS), "--"]
TRAIN = ["train", "--epochs", "10", "--batch", "128", "--seed", "5", "--model", "softmax"]
PATIENCE = 120.0  # seconds; generous, because the machine may be under load
# The last 70 steps take over half a minute, so that the run cannot finish before a signal arrives.
LINGERING = """
import itertools, time
from hpcdist.cli.main import main
from hpcdist.train.step.trainer import Trainer

step, calls = Trainer.step, itertools.count()

def slow_step(*arguments):
    if next(calls) >= 50:
        time.sleep(0.5)
    return step(*arguments)

Trainer.step = slow_step
main()
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    own = {"XDG_CACHE_HOME": str(tmp_path_factory.mktemp("cache")), "OMP_NUM_THREADS": "1"}
    return {**os.environ, **own, SWITCH: "0"}  # compiled code takes longer to load than these runs last


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory: pytest.TempPathFactory, environment: dict[str, str]) -> list[dict[str, str]]:
    """Return the log of an uninterrupted run."""
    out = tmp_path_factory.mktemp("uninterrupted")
    finish(out, environment, "never")
    rows = log(out)
    assert len(rows) == STEPS
    return rows


def start(out: Path, environment: dict[str, str], resume: str, lingers: bool = False) -> subprocess.Popen[str]:
    program = [sys.executable, "-c", LINGERING] if lingers else COMMAND
    options = ["--out", str(out), "--checkpoint-every", str(EVERY), "--resume", resume]
    with open(out / "output.txt", "a") as output:
        return subprocess.Popen(
            [*LAUNCH, *program, *TRAIN, *options],
            env=environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
            text=True,
        )


def finish(out: Path, environment: dict[str, str], resume: str) -> None:
    assert start(out, environment, resume).wait(PATIENCE) == 0, (out / "output.txt").read_text()


def wait_for_step(process: subprocess.Popen[str], out: Path, step: int) -> None:
    deadline = time.monotonic() + PATIENCE
    while len(log(out)) < step:
        assert process.poll() is None, (out / "output.txt").read_text()
        assert time.monotonic() < deadline, f"step {step} was not reached in {PATIENCE} s"
        time.sleep(0.001)


def test_sigusr1_on_one_rank_makes_all_ranks_checkpoint_and_exit_with_85(
    tmp_path: Path, environment: dict[str, str], uninterrupted: list[dict[str, str]]
) -> None:
    process = start(tmp_path, environment, "never", lingers=True)
    wait_for_step(process, tmp_path, 50)
    ranks = [child for child in psutil.Process(process.pid).children(recursive=True) if "python" in child.name()]
    ranks[-1].send_signal(signal.SIGUSR1)
    assert process.wait(PATIENCE) == 85
    assert not (tmp_path / "summary.json").exists()
    assert inspect(committed(tmp_path / "checkpoints")[-1]).step == len(log(tmp_path)) < STEPS

    finish(tmp_path, environment, "auto")
    assert log(tmp_path) == uninterrupted


def test_ctrl_c_saves_a_checkpoint_and_the_run_resumes(
    tmp_path: Path, environment: dict[str, str], uninterrupted: list[dict[str, str]]
) -> None:
    process = start(tmp_path, environment, "never", lingers=True)
    wait_for_step(process, tmp_path, 50)
    os.killpg(process.pid, signal.SIGINT)  # like a terminal, signal the launcher and its ranks
    assert process.wait(PATIENCE) == 85
    steps, newest = len(log(tmp_path)), inspect(committed(tmp_path / "checkpoints")[-1]).step
    assert steps < STEPS
    assert newest == steps

    finish(tmp_path, environment, "auto")
    assert log(tmp_path) == uninterrupted


def test_repeated_signals_during_startup_stop_the_run_cleanly(tmp_path: Path, environment: dict[str, str]) -> None:
    options = ["--out", str(tmp_path), "--checkpoint-every", str(EVERY)]
    before = signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # as in the job scripts: ignored until a handler is set
    process = subprocess.Popen([*COMMAND, *TRAIN, *options], env=environment)
    signal.signal(signal.SIGUSR1, before)
    deadline = time.monotonic() + PATIENCE
    while process.poll() is None and time.monotonic() < deadline:
        process.send_signal(signal.SIGUSR1)
        time.sleep(0.01)
    assert process.wait(1) == 85
    assert [inspect(path).step for path in committed(tmp_path / "checkpoints")] == [1]


@pytest.mark.limit(0)  # each wait has its own timeout
def test_killed_run_resumes_from_its_newest_checkpoint_with_identical_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SWITCH, "0")
    outcome = chain.run(job.Job(RANKS, RANKS, tmp_path), TRIALS)
    assert outcome.problems() == []
    assert len(outcome.trials) == TRIALS
    assert outcome.complete
