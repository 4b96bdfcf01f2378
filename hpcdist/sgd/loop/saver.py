"""Decide with one small all-reduce per batch whether the ranks of a run save or stop."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from types import FrameType
from typing import Any

from hpcdist.checkpoint.frequency import Frequency
from hpcdist.collectives.stop_signal import StopSignal
from hpcdist.errors import STOPPED, ArgumentError, StorageError
from hpcdist.launch.restarts.reports import AGENT, report_step
from hpcdist.sgd.loop.storage import RunStore
from hpcdist.util.signals import handled

BUDGET = 0.01  # the share of the run time that saving by time may take
MTBF = 24 * 3600.0  # the assumed seconds between failures
UNTIL_LOOP = 5.0  # seconds after a SIGTERM within which a loop must begin
SHORTEST = 60.0  # seconds between saves by time


class Poll(StopSignal):
    """A `StopSignal` whose all-reduce also counts the ranks that meet three conditions."""

    _FLAGS = 3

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
    timer = threading.Timer(UNTIL_LOOP, os._exit, [STOPPED])  # nothing is unsaved yet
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


class Saver:
    """Saves a run when a checkpoint is due or a signal has arrived. All methods are collective.

    Args:
        store: The run's checkpoints.
        poll: The run's signal handlers.
        every: The steps between checkpoints, or 0 to save by time.
        step: The step at which this process starts.
        updates: Returns the number of steps that the optimizers have taken, or None if there are no optimizers.

    Attributes:
        is_stopping: Whether a rank had received a signal at the latest poll.
        saved_step: The step of the newest checkpoint.
    """

    def __init__(self, store: RunStore, poll: Poll, every: int, step: int, updates: Callable[[], int | None]) -> None:
        self._store = store
        self._poll = poll
        self._size = store.comm.size
        self._is_supervised = AGENT in os.environ
        self._frequency = Frequency(every, BUDGET, MTBF)
        self._frequency.begin(step)
        self._updates = updates
        self._updates_at_batch = self._updates_at_epoch = updates()
        self._saved_at = time.perf_counter()
        self.is_stopping = False
        self.saved_step = step

    def must_save(self, step: int, has_batch: bool, begins_epoch: bool = False) -> bool:
        """Return whether to save now, before a batch or after the last of an epoch.

        While gradients accumulate, a save waits for the optimizer's step: the loop's own counters are then at zero.

        Raises:
            ArgumentError: On all ranks, if only some of them have a batch.
            AgreedError: On all ranks, if the save in the background has failed.
        """
        if self._is_supervised:
            report_step(step)
        updates = self._updates()
        is_idle = begins_epoch and updates == self._updates_at_epoch
        accumulates = has_batch and updates is not None and updates == self._updates_at_batch and not is_idle
        if has_batch:
            self._updates_at_batch = updates
        if begins_epoch:
            self._updates_at_epoch = updates
        signals, batches, accumulating, failures = self._poll.count(has_batch, accumulates, self._store.failed)
        if 0 < batches < self._size:
            raise ArgumentError(
                f"after step {step}, only {batches:.0f} of {self._size} ranks continue the epoch; give all "
                "ranks the same number of batches, as DistributedSampler does, and break out of a loop on all at once"
            )
        self.is_stopping = bool(signals)
        if failures and not self.is_stopping:
            self._store.wait()
        return step > self.saved_step and not accumulating and (self.is_stopping or self._frequency.due(step))

    def save(self, step: int, shared: dict[str, Any], own: dict[str, Any], is_last: bool) -> None:
        """Save the run. The last save waits for the commit, and is tried even if the one before it has failed."""
        try:
            self._store.wait()
        except StorageError:
            if not is_last:
                raise
        began = time.perf_counter()
        self._store.save_parts(step, shared, own, wait=is_last)
        now = time.perf_counter()
        if self._frequency.adapts:
            step_time = (began - self._saved_at) / (step - self.saved_step)
            least = max(SHORTEST, self._store.last.total if self._store.last else 0)
            self._frequency.adapt(*self._store.comm.bcast((now - began, step_time, least)))
        self._frequency.begin(step)
        self._saved_at = now
        self.saved_step = step
