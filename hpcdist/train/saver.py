"""Periodic checkpoints during training. The training log is flushed first, so that it covers every saved step."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import asdict

from mpi4py import MPI

from hpcdist.checkpoint.frequency import Frequency
from hpcdist.checkpoint.layout import directory_name
from hpcdist.checkpoint.shards import Shard
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.mpi.collective_errors import on_all, on_root
from hpcdist.train import residuals
from hpcdist.train.log import LAST
from hpcdist.train.results import Results
from hpcdist.train.setup import Run, open_store

HOUR = 3600.0  # seconds


class Saver:
    """Saves the state of a training run. All methods except `failed` and `due` are collective.

    With `--shadow`, the last rank holds the same state as the others and writes the checkpoints alone.

    Args:
        run: The trainer and its checkpoint stores.
        results: The output files on rank 0, and None on other ranks.
    """

    def __init__(self, run: Run, results: Results | None) -> None:
        trainer, config = run.trainer, run.trainer.config
        self._shadowed = config.shadow and trainer.comm.size > 1
        self._writes = trainer.comm.rank == trainer.comm.size - 1
        self._error: AgreedError | None = None  # the shadow rank's error, until `wait` raises it on all ranks
        self._trainer, self._store, self._copies, self._results = trainer, run.store, run.copies, results
        if self._shadowed and self._writes:
            self._store = open_store(MPI.COMM_SELF, config, run.store.fence)
        self._copied = trainer.done - trainer.done % config.partner_every if run.copies else 0
        self._residuals: dict[str, Shard] = {}
        self._frequency = Frequency(config.checkpoint_every, config.checkpoint_budget, config.checkpoint_mtbf * HOUR)
        self._frequency.begin(trainer.done)
        self._since = (trainer.done, time.perf_counter())  # step and time of the last save, or of the launch

    @property
    def failed(self) -> bool:
        """Whether this rank failed to write the log or a checkpoint. The next `save` or `wait` raises the error."""
        return self._store.failed or self._error is not None or bool(self._results and self._results.log.failed)

    def due(self) -> bool:
        """Return whether a checkpoint is scheduled after the current step."""
        return self._frequency.due(self._trainer.done)

    def after_step(self, stopping: bool, finished: bool) -> None:
        """Write the checkpoints that are due, or that `stopping` early or having `finished` calls for."""
        if (stopping or finished) and not (self.due() or self._is_copy_due()):
            self._residuals = residuals.snapshot(self._trainer)
        self.copy(stopping)
        if stopping or finished or self.due():
            self.save(last=stopping)

    def _is_copy_due(self) -> bool:
        return bool(self._copies) and self._trainer.done >= self._copied + self._trainer.config.partner_every

    def finish(self) -> None:
        """Wait for the most recent checkpoint, and save the current state unless that checkpoint holds it.

        Raises:
            AgreedError: On all ranks, if a save failed on any rank.
        """
        self.wait()
        trainer, directory = self._trainer, self._store.directory
        if trainer.done and not on_root(trainer.comm, (directory / directory_name(trainer.done)).exists):
            self.save()
            self.wait()

    def save(self, last: bool = False) -> None:
        """Flush the training log to disk, then save a checkpoint.

        Args:
            last: Whether the run is about to stop. A failure of the previous background save is then ignored.

        Raises:
            AgreedError: On all ranks, if this save or the previous one failed on any rank.
        """
        if self._shadowed:
            self._save_by_shadow()
            return
        if last:
            with suppress(AgreedError):
                self._store.wait()
        self._prepare()
        trainer = self._trainer
        began = time.perf_counter()
        self._store.save(trainer.done, trainer.shards() | self._residuals, trainer.metadata())
        self._measure(began)

    def _save_by_shadow(self) -> None:
        """Write a checkpoint on the shadow rank (the last rank, which `--shadow` reserves for this) while others train.

        An error is stored rather than raised. It makes `failed` true, which stops training.
        """
        trainer = self._trainer
        self._frequency.saved(trainer.done)
        if self._writes and not self._error:
            try:
                trainer.check_parameters()
                metadata = trainer.metadata() | ({LAST: asdict(trainer.last)} if trainer.last else {})
                self._store.save(trainer.done, trainer.state_dict(), metadata)
            except AgreedError as error:
                self._error = error

    def wait(self) -> None:
        """Wait until the most recent checkpoint is committed.

        Raises:
            AgreedError: On all ranks, if the save failed on any rank.
        """
        if not self._shadowed:
            self._store.wait()
            return

        def end() -> None:
            if self._error:
                raise self._error
            if self._writes:
                self._store.wait()

        on_all(self._trainer.comm, end)

    def copy(self, stopping: bool) -> None:
        """Write an in-memory checkpoint, replicated on a partner node, if `--partner-every` is set.

        It is written when the interval has passed, or when training is `stopping` early.

        A failed copy (for example, out of memory) only produces a note. The previous copies are kept, and the next copy
        is attempted as scheduled.
        """
        trainer = self._trainer
        if self._copies and (self._is_copy_due() or (stopping and trainer.done > self._copied)):
            self._prepare()
            self._copied = trainer.done
            try:
                self._copies.save(trainer.done, trainer.state_dict(), trainer.metadata())
            except ArgumentError:
                raise
            except AgreedError as error:
                if self._results:
                    self._results.note(f"partner copies of step {trainer.done} failed: {error}")

    def _prepare(self) -> None:
        """Check that the parameters are finite and equal on all ranks, and flush the log up to this step."""
        results = self._results
        self._trainer.check_parameters()  # a diverged state is useless for resuming
        self._trainer.check_replicas()
        on_all(self._trainer.comm, lambda: results.log.sync() if results else None)

    def _measure(self, began: float) -> None:
        """Record a checkpoint save that started at time `began`, and adapt the checkpoint interval to its cost.

        Rank 0's timings are used, so that all ranks choose the same interval.
        """
        now, (step, since) = time.perf_counter(), self._since
        done = self._trainer.done
        self._frequency.saved(done)
        if self._frequency.adapts and done > step:
            least = self._store.last.total if self._store.last else 0.0
            measured = (now - began, (began - since) / (done - step), least)
            self._frequency.adapt(*self._trainer.comm.bcast(measured))
        self._since = (done, now)
