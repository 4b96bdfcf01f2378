"""Decide with one small all-reduce per batch whether the ranks of a run save or stop."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from types import FrameType
from typing import Any, ClassVar

from mpi4py import MPI

from hpcdist.checkpoint.frequency import Frequency
from hpcdist.collectives.call.stop_signal import StopSignal
from hpcdist.errors import STOPPED, ArgumentError, StorageError
from hpcdist.launch.restarts.reports import AGENT, report_step
from hpcdist.mpi.world import abort_job
from hpcdist.sgd.loop.storage import OwnRecord, RunStore
from hpcdist.util.signals import handled
from hpcdist.util.stop_request import StopRequest

UNTIL_LOOP = 5.0  # seconds after a SIGTERM within which a loop must begin
MOST_LAG = 8  # batches that a prefetcher holds
LAG_EVIDENCE = 3  # steps in a row; at the end of an epoch, accumulation can give two
USUAL_ACCUMULATION = 32  # batches for which a save waits for an optimizer, unless it has seen that take more
STOP_PATIENCE = 10.0  # seconds for which a stop waits for one


class Poll(StopSignal):
    """A `StopSignal` whose all-reduce also counts the ranks that meet three conditions."""

    _FLAGS = 3
    _unanswered: ClassVar[list[StopRequest]] = []

    def __init__(self, comm: MPI.Comm) -> None:
        super().__init__(comm)
        while self._unanswered:
            self._request.requested = True
            self._request.is_urgent |= self._unanswered.pop().is_urgent

    def pass_on(self) -> None:
        """Leave a signal to the next run of this process, because this one has finished in spite of it."""
        if self._request.requested:
            self._unanswered.append(self._request)

    @property
    def is_urgent(self) -> bool:
        """Whether this rank has received SIGTERM or SIGINT."""
        return self._request.is_urgent

    def count(self, *flags: bool) -> list[float]:
        """Return the number of ranks that have received a signal, and of those that pass each flag. Collective."""
        for index, flag in enumerate(flags, 1):
            self._requests[index] = flag
        self.received()
        return self._requests.tolist()


@contextmanager
def exiting_unless_polled() -> Iterator[None]:
    """Let SIGTERM end a process that stays in this block, such as one that has only restored a run to evaluate it."""
    note_request: Any = signal.getsignal(signal.SIGTERM)
    timer = threading.Timer(UNTIL_LOOP, os._exit, [128 + signal.SIGTERM])  # it may follow another rank's crash
    timer.daemon = True

    @wraps(note_request)
    def handle(number: int, frame: FrameType | None) -> None:
        note_request(number, frame)
        with suppress(RuntimeError):  # it has been started already
            timer.start()

    try:
        with handled([signal.SIGTERM], handle):
            yield
    finally:
        timer.cancel()


class Accumulation:
    """Follows the optimizers' steps. A save should wait for the next, because a loop's counters are then zero.

    Args:
        updates: Returns the number of steps that the optimizers have taken.
        may_be_pending: Returns whether gradients may be waiting for the next.
    """

    def __init__(self, updates: Callable[[], int], may_be_pending: Callable[[], bool]) -> None:
        self._updates = updates
        self._may_be_pending = may_be_pending
        self._first = self._latest = updates()
        self._batches = 0  # since the latest step
        self._longest = USUAL_ACCUMULATION
        self._updating: list[int] = []  # the numbers of the first batches with a step
        self._count = 0

    @property
    def lags(self) -> bool:
        """Whether the steps began a few batches late and then came with each batch, unlike those that accumulate."""
        numbers = self._updating
        return len(numbers) == LAG_EVIDENCE and 0 < numbers[0] <= MOST_LAG and numbers[-1] - numbers[0] < len(numbers)

    def note_batch(self) -> None:
        """Count a batch that the loop has worked on."""
        self._batches += 1
        if (updates := self._updates()) != self._latest:
            if self._latest != self._first:  # the first step may follow a phase without gradients
                self._longest = max(self._longest, self._batches)
            if len(self._updating) < LAG_EVIDENCE:
                self._updating.append(self._count)
            self._latest = updates
            self._batches = 0
        self._count += 1

    def is_open(self) -> bool:
        """Return whether gradients accumulate for a step that should come soon."""
        return 0 < self._batches < self._longest and self._updates() == self._latest and self._may_be_pending()


class RunSaver:
    """Saves a run when a checkpoint is due or a signal has arrived. All methods are collective.

    Args:
        store: The run's checkpoints.
        poll: The run's signal handlers.
        every: The steps between checkpoints, or 0 for the default.
        step: The step at which this process starts.

    Attributes:
        stopping_since: The time of the first poll at which a rank had received a signal, or None.
        saved_step: The step of the newest checkpoint.
        awaited_step: While this rank waits for the others in `poll`, the step that follows; otherwise 0.
    """

    def __init__(self, store: RunStore, poll: Poll, every: int, step: int) -> None:
        self._store = store
        self._poll = poll
        self._size = store.comm.size
        self._is_root = store.comm.rank == 0
        self._is_supervised = AGENT in os.environ
        self._frequency = Frequency(every, is_fixed=store.spreads_residuals)
        self.stopping_since: float | None = None
        self.saved_step = step
        self.awaited_step = 0

    def begin(self) -> None:
        """Schedule the first save. This does not communicate."""
        self._frequency.begin(self.saved_step)

    def poll(self, step: int, has_batch: bool) -> None:
        """Learn of the other ranks' signals and failures, before a batch or after the last of an epoch.

        Raises:
            ArgumentError: On all ranks, if only some of them have a batch.
            AgreedError: On all ranks, if the save in the background has failed.
        """
        if self._is_supervised:
            report_step(step)
        self.awaited_step = step + 1
        has_elapsed = self._is_root and self._frequency.has_elapsed
        signals, batches, failures, is_time = self._poll.count(has_batch, self._store.failed, has_elapsed)
        self._frequency.is_time = bool(is_time)
        self.awaited_step = 0
        if 0 < batches < self._size:
            raise ArgumentError(
                f"after step {step}, only {batches:.0f} of {self._size} ranks continue the epoch; give all "
                "ranks the same number of batches, as DistributedSampler does, and break out of a loop on all at once"
            )
        if signals:
            self.stopping_since = self.stopping_since or time.perf_counter()
        elif failures:
            self._store.wait()

    def is_due(self, step: int) -> bool:
        """Return whether a signal or the interval asks for a save. This does not communicate."""
        return step > self.saved_step and bool(self.stopping_since or self._frequency.due(step))

    def grants_another_step(self, hooks: ExitStack) -> bool:
        """Return whether the only signal was SIGUSR1. Until `hooks` close, a SIGTERM then ends the job at once."""
        if any(self._store.comm.allgather(self._poll.is_urgent)):
            return False
        rank = os.getpid()

        def end(*_: object) -> None:
            if os.getpid() == rank:  # and not a forked child
                abort_job(STOPPED)

        hooks.enter_context(handled([signal.SIGTERM], wraps(signal.getsignal(signal.SIGTERM))(end)))  # type: ignore[arg-type]
        if self._poll.is_urgent:
            end()
        return True

    def must_wait(self, accumulation: Accumulation) -> bool:
        """Return whether a save that is due should wait for the optimizer's step."""
        return any(self._store.comm.allgather(self._is_patient() and accumulation.is_open()))

    def has_patience(self) -> bool:
        """Return whether a stop can still wait for the optimizer's step."""
        return any(self._store.comm.allgather(self._is_patient()))

    def _is_patient(self) -> bool:
        return not self.stopping_since or time.perf_counter() <= self.stopping_since + STOP_PATIENCE

    def save(self, step: int, shared: dict[str, Any], own: OwnRecord, is_last: bool) -> None:
        """Save the run. The last save waits for the commit, and is tried even if the one before it has failed."""
        try:
            self._store.wait()
        except StorageError:
            if not is_last:
                raise
        with self._frequency.saving(step, self._store):
            self._store.save_parts(step, shared, own, wait=is_last)
        self.saved_step = step
