"""Helpers that run short training jobs in tests and read their logs."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from mpi4py import MPI
from rich.console import Console

from hpcdist import checkpoint
from hpcdist.errors import AgreedError
from hpcdist.train import run as life_cycle
from hpcdist.train.output.log import TIMES, Row, read
from hpcdist.train.step.trainer import Trainer

SHORT: dict[str, Any] = {"epochs": 2, "batch": 100, "warmup": 5, "seed": 5}  # 30 steps


def rows(out: Path) -> list[Row]:
    """Return the log of the run in `out`, with the timing columns set to zero."""
    return [replace(row, **dict.fromkeys(TIMES, 0.0)) for row in read(out / "log.csv")]


def losses(log: list[Row]) -> list[float]:
    """Return the training losses of all steps, followed by the test losses."""
    return [row.loss for row in log] + [row.test_loss for row in log if row.test_loss is not None]


def close(log: list[Row], other: list[Row], rel: float = 2e-5) -> bool:
    """Return whether two logs have the same steps and learning rates, and losses that match up to rounding."""
    steps = [[(row.step, row.learning_rate) for row in each] for each in (log, other)]
    return steps[0] == steps[1] and losses(log) == pytest.approx(losses(other), rel=rel)


def draw_nothing(patch: pytest.MonkeyPatch) -> None:
    """Disable the training plots, so that ranks do not have to import Matplotlib."""
    figure = SimpleNamespace(draw=lambda *arguments, **options: None)
    patch.setitem(sys.modules, "hpcdist.train.output.figure", figure)  # type: ignore[arg-type]


def train(
    out: Path,
    comm: MPI.Intracomm = MPI.COMM_WORLD,
    console: Console | None = None,
    figure: bool = False,
    **settings: Any,
) -> list[Row]:
    """Run training to completion and return its log. The plot is skipped by default, because it is slow.

    Like a user's job, it starts on a communicator for which nothing is cached.
    """
    fresh = comm.Dup()
    with pytest.MonkeyPatch.context() as patch:
        if not figure:
            draw_nothing(patch)
        outcome = life_cycle.train(fresh, {**SHORT, "out": str(out), **settings}, console)
    if figure:
        fresh.Barrier()  # the other ranks return while rank 0 draws
    fresh.Free()
    assert outcome.completed
    return rows(out)


def alone(folder: Path, **settings: Any) -> list[Row]:
    """Train on rank 0 alone and return the log on all ranks. Collective."""
    log = train(folder / "alone", MPI.COMM_SELF, **settings) if MPI.COMM_WORLD.rank == 0 else None
    found: list[Row] = MPI.COMM_WORLD.bcast(log)
    return found


def die_after(steps: int, out: Path, **settings: Any) -> None:
    """Simulate a crash by raising an error on all ranks after `steps` training steps."""
    step = Trainer.step

    def fail(trainer: Trainer, stop: bool) -> tuple[Row, bool]:
        if trainer.completed_steps == steps:
            raise AgreedError("as good as killed")
        return step(trainer, stop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Trainer, "step", fail)
        with pytest.raises(AgreedError, match="as good as killed"):
            train(out, **settings)
    MPI.COMM_WORLD.Barrier()


def final_bits(out: Path) -> dict[str, bytes]:
    """Return the arrays of a run's newest checkpoint."""
    return {name: array.tobytes() for name, array in checkpoint.read(checkpoint.newest(out / "checkpoints")[0]).items()}


def summary(out: Path | str = "run") -> dict[str, Any]:
    """Return the summary of the run in `out`."""
    return json.loads(Path(out, "summary.json").read_text())


def own_code(folder: Path, code: str) -> Callable[..., dict[str, str]]:
    """Write a user's module, and return a function that turns its function names into settings. Collective."""
    if MPI.COMM_WORLD.rank == 0:
        (folder / "own.py").write_text(code)
    MPI.COMM_WORLD.Barrier()
    return lambda **names: {setting: f"{folder}/own.py:{name}" for setting, name in {"data": "data", **names}.items()}
