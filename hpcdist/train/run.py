"""The synchronous training loop: step, log and checkpoint until the run completes or is asked to stop."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from mpi4py import MPI
from rich.console import Console
from threadpoolctl import threadpool_limits

from hpcdist.checkpoint.writer import claim
from hpcdist.mpi.collective_errors import on_all, on_root
from hpcdist.mpi.restarts.reports import report_step
from hpcdist.train.accuracy import rmse_of
from hpcdist.train.batches import UserCodeError
from hpcdist.train.best import BestCheckpoint
from hpcdist.train.config import launch_config
from hpcdist.train.config_warnings import outcome_warnings
from hpcdist.train.log import Row, Scores
from hpcdist.train.recovery import RecoveryState, train_with_recovery
from hpcdist.train.results import Results
from hpcdist.train.saver import Saver
from hpcdist.train.setup import Run, open_results, preflight, started
from hpcdist.train.signals import StopRequest
from hpcdist.util import interfaces


@dataclass(frozen=True)
class Outcome:
    """The result of a training run. `completed` is False if the run saved a checkpoint and stopped on request."""

    completed: bool
    steps: int
    test_loss: float | None = None
    test_accuracy: float | None = None
    test_metric: float | None = None
    test_rmse: float | None = None

    def describe(self) -> str:
        """Return the line that reports a completed run."""
        if self.test_rmse is not None:
            result = f"test RMSE {self.test_rmse:.6g}"
        elif self.test_accuracy is None or math.isnan(self.test_accuracy):
            result = f"test loss {self.test_loss:.4f}"
        else:
            result = f"test accuracy {100 * self.test_accuracy:.2f} %"
        metric = "" if self.test_metric is None else f", test metric {self.test_metric:.6g}"
        return f"complete after {self.steps} steps: {result}{metric}"


def train(
    comm: MPI.Intracomm,
    settings: dict[str, Any],
    console: Console | None = None,
    explain: bool = False,
    stop: StopRequest | None = None,
) -> Outcome:
    """Train a model synchronously on all ranks. Collective over `comm`.

    Args:
        comm: All ranks of the run.
        settings: The `Config` fields to override. They must be the same on all ranks.
        console: The console that rank 0 reports progress to. By default nothing is printed.
        explain: Whether to print why the all-reduce algorithm was chosen.
        stop: When this is set on any rank, the run saves a checkpoint and stops.

    Returns:
        The number of steps taken and, if the run completed, its test loss and accuracy.

    Raises:
        AgreedError: On all ranks, if the run fails on any rank.
    """
    stop = stop or StopRequest()

    def attempt(team: MPI.Intracomm, memory: RecoveryState) -> Outcome:
        shown = console if console and team.rank == 0 else Console(quiet=True)
        return _train(team, settings | ({"dp": 0} if memory.lost else {}), shown, explain, stop, memory)

    return train_with_recovery(
        comm, launch_config(settings).spares, attempt, settings.get("pp", 1) * settings.get("ep", 1)
    )


def _train(
    comm: MPI.Intracomm,
    settings: dict[str, Any],
    console: Console,
    explain: bool,
    stop: StopRequest,
    memory: RecoveryState,
) -> Outcome:
    """Set up and run training on `comm`: from scratch, from a checkpoint, or from a surviving rank's state.

    Collective. In a fault-tolerant job, this is called again after each rank failure.
    """
    examined = None if memory.lost else preflight(comm, settings)
    fence = on_root(comm, lambda: claim(launch_config(settings).checkpoints))
    with started(comm, settings, fence, console, explain, examined, memory) as run:
        results = on_all(comm, lambda: open_results(run, console))
        try:
            with threadpool_limits(run.trainer.execution.threads, "blas"):
                return steps(run, results, stop)
        finally:
            if results:
                results.close()


def steps(run: Run, results: Results | None, stop: StopRequest) -> Outcome:
    """Run training steps until the last epoch ends or any rank is asked to stop. Collective.

    Checkpoints are written at their frequency, after the last step, before an early stop, and if the user's data set
    or metric fails.
    """
    trainer, saver, before = run.trainer, Saver(run, results), interfaces.traffic()
    best = BestCheckpoint(trainer.comm, trainer.config, "validation" in trainer.data.sizes, trainer.done > 0)
    try:
        scores = _run_steps(run, results, stop, saver, best)
    except UserCodeError as error:
        saver.finish()
        if not trainer.done:
            raise
        raise UserCodeError(f"{error}; step {trainer.done} is saved for --resume auto") from None
    saver.finish()
    if trainer.seen < trainer.samples:
        stopped = Outcome(False, trainer.done)
        on_all(trainer.comm, lambda: results.stop(asdict(stopped)) if results else None)
        return stopped
    trainer.check_progress()
    test = (scores or trainer.evaluate_splits())["test"]
    outcome = Outcome(True, trainer.done, *test, rmse_of(trainer.data, trainer.model, test.loss))
    if results and best.record:
        results.note(best.describe())
    if results and trainer.left_out:
        results.note(f"{trainer.left_out} of {trainer.done} steps were skipped because their gradients overflowed")
    if results:
        for warning in outcome_warnings(trainer.config, trainer.data, test.loss, test.accuracy):
            results.note(warning)
    if results and trainer.rebalancer and trainer.done >= trainer.config.rebalance_every:
        results.note(f"in the last interval, the busiest rank had {trainer.rebalancer.imbalance:.2f} x the mean load")
    if trainer.profile:
        breakdown = trainer.profile.write(Path(trainer.config.out))
        if results:
            results.note(breakdown)
    if results and trainer.noise and math.isfinite(trainer.noise.samples):
        results.note(
            f"the gradient noise scale was {trainer.noise.samples:.3g} samples in the last steps: much larger batches "
            "give diminishing returns"
        )
    payload = sum(each.payload for each in trainer.reducer.sums)
    numbers = {**asdict(outcome), "best": best.record, "payload_bytes": payload, "network": interfaces.since(before)}
    on_all(
        trainer.comm, lambda: results.finish(numbers, trainer.metadata(), trainer.sampler.count) if results else None
    )
    if run.copies:  # deleted last, because they may be the only saved state until the summary is written
        run.copies.forget()
    return outcome


def _run_steps(
    run: Run, results: Results | None, stop: StopRequest, saver: Saver, best: BestCheckpoint
) -> dict[str, Scores]:
    """Step, evaluate, log and save. Return the scores of the last evaluation, if there was one."""
    trainer, scores = run.trainer, dict[str, Scores]()

    def log(row: Row) -> None:
        trainer.last = row
        while results and trainer.replicas.warnings:
            results.note(trainer.replicas.warnings.pop())
        try:
            if trainer.seen % trainer.sampler.count == 0:
                scores.update(trainer.evaluate_splits())
                trainer.last = row.with_scores(scores)
                if (slow := trainer.waits.remark()) and results:
                    results.note(slow)
        except UserCodeError:
            if results:  # the checkpoint that follows must not be ahead of the log
                results.add(row)
            raise
        if results:
            results.add(trainer.last)
        if trainer.last is not row:
            best.consider(trainer.done, scores, lambda: (trainer.shards(), trainer.metadata()))

    report_step(trainer.done)
    if run.unlogged:
        log(run.unlogged)
    while trainer.seen < trainer.samples:
        # A rank whose log or checkpoint write failed requests a stop; the save then raises the error on all ranks.
        row, stopping = trainer.step(stop.requested or saver.failed)
        report_step(trainer.done)
        log(row)

        finished = trainer.seen == trainer.samples
        stopping = stopping and not finished
        saver.after_step(stopping, finished)
        if stopping:
            break
    return scores
