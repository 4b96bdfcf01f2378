"""The loop: step, log, save, until all is done or somebody asks to stop."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from mpi4py import MPI
from rich.console import Console
from threadpoolctl import threadpool_limits

from hpcdist.checkpoint.writer import claim
from hpcdist.mpi.collective_errors import on_all, on_root
from hpcdist.train.config import places_of
from hpcdist.train.log import Row
from hpcdist.train.recovery import Memory, train_with_recovery
from hpcdist.train.results import Results
from hpcdist.train.saver import Saver
from hpcdist.train.setup import Run, open_results, preflight, started
from hpcdist.train.signals import StopRequest
from hpcdist.util import interfaces

FAR = 10  # times the loss of guessing, above which a run that is complete is told that it has learnt nothing


@dataclass(frozen=True)
class Outcome:
    """How a run ended: complete, or stopped on request after a checkpoint."""

    completed: bool
    steps: int
    test_loss: float | None = None
    test_accuracy: float | None = None


def train(
    comm: MPI.Intracomm,
    settings: dict[str, Any],
    console: Console | None = None,
    explain: bool = False,
    stop: StopRequest | None = None,
) -> Outcome:
    """Train a model on all ranks of `comm`. Collective.

    Args:
        comm: All ranks that train together.
        settings: Fields of `Config` that are not to have their defaults; the same on all ranks.
        console: Where rank 0 reports; by default it does not.
        explain: Whether rank 0 says why this algorithm was chosen.
        stop: Asks to stop after a checkpoint; by default nothing does.

    Raises:
        AgreedError: on all ranks, whatever went wrong on any.
    """
    stop = stop or StopRequest()

    def attempt(team: MPI.Intracomm, memory: Memory) -> Outcome:
        shown = console if console and team.rank == 0 else Console(quiet=True)
        return _train(team, settings, shown, explain, stop, memory)

    return train_with_recovery(comm, places_of(settings).spares, attempt)


def _train(
    comm: MPI.Intracomm, settings: dict[str, Any], console: Console, explain: bool, stop: StopRequest, memory: Memory
) -> Outcome:
    """Train, from the beginning, a checkpoint, or what ranks remember after others were lost. Collective."""
    examined = None if memory.lost else preflight(comm, settings)
    fence = on_root(comm, lambda: claim(places_of(settings).checkpoints))
    with started(comm, settings, fence, console, explain, examined, memory) as run:
        results = on_all(comm, lambda: open_results(run, console))
        try:
            with threadpool_limits(run.trainer.execution.threads, "blas"):
                return steps(run, results, stop)
        finally:
            if results:
                results.close()


def steps(run: Run, results: Results | None, stop: StopRequest) -> Outcome:
    """Step until all is done or a rank was asked to stop. Collective.

    A checkpoint is written every so many steps, at the end if they are written at all, and before stopping.
    """
    trainer, saver, before = run.trainer, Saver(run, results), interfaces.traffic()
    tested = None

    def log(row: Row) -> None:
        nonlocal tested
        trainer.last = row
        if trainer.seen % trainer.sampler.count == 0:
            tested = trainer.evaluate()
            trainer.last = row = replace(row, test_loss=tested[0], test_accuracy=tested[1])
            if (slow := trainer.waits.remark()) and results:
                results.note(slow)
        if results:
            results.add(row)

    if run.unlogged:
        log(run.unlogged)
    while trainer.seen < trainer.samples:
        # A log or checkpoint that cannot be written is one rank's trouble: it asks all to save, where they hear of it.
        row, stopping = trainer.step(stop.requested or saver.failed)
        log(row)

        finished = trainer.seen == trainer.samples
        stopping = stopping and not finished
        saver.copy(stopping)
        if stopping or saver.due(finished):
            saver.save(last=stopping)
        if stopping:
            break

    saver.wait()
    if trainer.seen < trainer.samples:
        stopped = Outcome(False, trainer.done)
        on_all(trainer.comm, lambda: results.stop(asdict(stopped)) if results else None)
        return stopped
    trainer.check_progress()
    outcome = Outcome(True, trainer.done, *(tested or trainer.evaluate()))
    if results and trainer.left_out:
        results.note(f"{trainer.left_out} of {trainer.done} steps were left out, as their gradients overflowed")
    guess = math.log(max(2, trainer.data.classes))
    if results and outcome.test_loss and outcome.test_loss > FAR * guess:
        results.note(
            f"the test loss is {outcome.test_loss:.4g}, and guessing gives {guess:.3g}: nothing was learnt; is "
            f"--learning-rate {trainer.policy.rate:g} too large, or the data not scaled to about 1?"
        )
    if trainer.profile:
        said = trainer.profile.write(Path(trainer.config.out))
        if results:
            results.note(said)
    if results and trainer.noise and math.isfinite(trainer.noise.samples):
        results.note(
            f"the gradient noise scale was {trainer.noise.samples:.3g} samples in the last steps: a step of many more "
            "hardly learns more"
        )
    payload = sum(each.payload for each in trainer.reducer.sums)
    numbers = {**asdict(outcome), "payload_bytes": payload, "network": interfaces.since(before)}
    on_all(
        trainer.comm, lambda: results.finish(numbers, trainer.metadata(), trainer.sampler.count) if results else None
    )
    if run.copies:  # not sooner, as they may be all there is
        run.copies.forget()
    return outcome
