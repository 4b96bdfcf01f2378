"""The queue in which the collectives of the gradient buckets run: first in, first out, and a few at a time.

Each collective uses one of a few slots of scratch memory, and starts when its slot is free. All ranks submit in the
same order, so the oldest unfinished collective has started on all of them, and the slots cannot cause a deadlock.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from contextlib import nullcontext
from functools import cached_property
from threading import Lock
from time import perf_counter
from typing import TYPE_CHECKING, NamedTuple

from hpcdist.collectives.plan.in_order import Overlap
from hpcdist.collectives.run.progress_thread import (
    AUTO,
    CALLS,
    PROGRESS,
    THREAD,
    PendingRun,
    resolve_progress_mode,
)
from hpcdist.device.accelerator import Event, use_rank_gpu
from hpcdist.sgd.reduction.bucket_reducers import BucketReducer
from hpcdist.util import watchdog
from hpcdist.util.backoff import Backoff, Pace
from hpcdist.util.recorder import RECORDER, Kind

if TYPE_CHECKING:
    from hpcdist.collectives.plan.plan import Plan

FIRST_WINDOW = 2  # transfers
POLLS_PER_STEP = 1  # enough, because the other buckets keep the link busy in between


class BucketTransfer(NamedTuple):
    """The reduction or the all-gather of one bucket, and the slot of scratch memory that its plans use."""

    run: BucketReducer
    slot: int


class BucketQueue:
    """Runs transfers in the order of their submission. Between nodes and on GPUs, the progress thread polls them.

    Args:
        plans: A plan of each bucket.
        waits_in_engine: Whether a wait may block in the oldest plan, instead of polling all that have started.
        most_active: The number of transfers that may run at the same time.
    """

    def __init__(self, plans: Sequence[Plan], waits_in_engine: bool, most_active: float = math.inf) -> None:
        self._topologies = {tuple(plan.topology) for plan in plans}
        self._device = plans[0].accelerator if plans else None
        self._spins = bool(self._device) and plans[0].bound.spins
        self._waits_in_engine = waits_in_engine
        self._most_active = most_active
        self._lock = Lock()  # held by the thread that starts and polls transfers
        self._waiting: deque[tuple[BucketTransfer, Event | None]] = deque()  # each with the end of the GPU's work on it
        self._active: dict[int, BucketTransfer] = {}  # by slot, the oldest first
        self._window = math.inf  # the most active transfers
        self._unfinished: set[BucketTransfer] = set()
        self._pending: PendingRun | None = None
        self._error: BaseException | None = None
        self._pace = Pace(POLLS_PER_STEP)
        self._busy_since = 0.0

    @cached_property
    def uses_thread(self) -> bool:
        """Whether transfers make progress while the caller computes."""
        on_device = self._device is not None
        return any(resolve_progress_mode(AUTO, topology, on_device) == THREAD for topology in self._topologies)

    def submit(self, transfers: Sequence[BucketTransfer], first_is_urgent: bool = False) -> None:
        """Append transfers whose input is complete, or on a GPU has been enqueued on the current stream.

        Concurrent transfers share the link. So if the `first_is_urgent`, their number grows only as they complete.
        """
        self._window = FIRST_WINDOW if first_is_urgent else math.inf
        if not self._unfinished:
            self._busy_since = perf_counter()
        input_ready = self._device.current().record() if self._device else None
        self._unfinished.update(transfers)
        self._waiting.extend([(transfer, input_ready) for transfer in transfers])
        if self._lock.acquire(blocking=False):
            try:
                self._start_waiting(in_background=False, just_recorded=input_ready)
            finally:
                self._lock.release()
        self._attach()

    def advance(self) -> None:
        """Poll the transfers once, unless the progress thread can complete them alone."""
        if not self._unfinished or (self._pending and not self._pending.over and not self._has_local_work()):
            return
        if self._lock.acquire(blocking=False):
            try:
                self._poll(in_background=False)
            finally:
                self._lock.release()
            self._attach()

    def _has_local_work(self) -> bool:
        return any(transfer.run.has_local_work for transfer in [*self._active.values()])

    def wait(self, transfer: BucketTransfer | None = None) -> None:
        """Block until `transfer` is complete, or all are. Raise any error that the progress thread has met."""

        def is_complete() -> bool:
            return transfer not in self._unfinished if transfer else not self._unfinished

        if is_complete():
            return
        self._detach()
        with self._lock:
            while self._waits_in_engine and not is_complete():
                next(iter(self._active.values())).run.plan.wait()
                self._poll(in_background=False)
            if not is_complete():
                self._poll_until(is_complete)
        self._attach()

    def _poll_until(self, is_complete: Callable[[], bool]) -> None:
        backoff = Backoff.spinning() if self._spins else Backoff()
        with watchdog.waiting(self._describe), RECORDER.span("waiting for a plan", Kind.WAIT):
            while not is_complete():
                if self._poll(in_background=False):
                    backoff.renew()
                else:
                    backoff.rest()

    def _describe(self) -> str:
        active = [*self._active.values()]
        return active[0].run.describe() if active else "a gradient bucket waits for earlier work on its device"

    # --- with the lock held ---

    def _poll(self, in_background: bool) -> bool:
        """Poll all started transfers, since another rank may wait for any. Return whether one has completed."""
        if self._error:
            raise self._error
        has_completed = False
        for transfer in [*self._active.values()]:
            if transfer.run.test(in_background):
                self._finish(transfer)
                has_completed = True
        self._start_waiting(in_background)
        return has_completed

    def _start_waiting(self, in_background: bool, just_recorded: Event | None = None) -> None:
        """Start the oldest transfers, as far as their slots are free and their inputs are ready."""
        while self._waiting and len(self._active) < min(self._window, self._most_active):
            transfer, input_ready = self._waiting[0]
            run = transfer.run
            if transfer.slot in self._active or (in_background and run.has_local_work):
                return
            # A plan waits for the current stream, which by now may hold much later work than the transfer's input.
            is_late = input_ready is not just_recorded and not run.has_local_work
            if is_late and input_ready and not input_ready.done():
                return
            self._waiting.popleft()
            self._active[transfer.slot] = transfer
            if is_late:
                self._start_on_shared_stream(run)
            else:
                run.start()
            if not run.plan.running and run.test(in_background):
                self._finish(transfer)

    def _start_on_shared_stream(self, run: BucketReducer) -> None:
        from hpcdist.device.shared_streams import shared_streams

        assert self._device
        made_current = getattr(shared_streams(self._device).compute, "made_current", nullcontext)  # it is optional
        with made_current():
            run.start()

    def _finish(self, transfer: BucketTransfer) -> None:
        del self._active[transfer.slot]
        self._window += 1
        plan = transfer.run.plan
        # The steps of a library's plan are unknown, so it keeps the shortest interval.
        if self._pending and not self._device and plan.schedule.steps:
            self._pace.count(len(plan.schedule.steps), plan.payload)
            if len(self._unfinished) == 1:
                self._pace.end_period(perf_counter() - self._busy_since)
        self._unfinished.remove(transfer)

    # --- the progress thread ---

    def _attach(self) -> None:
        """Hand the queue to the progress thread anew, because that may just have found it empty."""
        self._detach()
        if self._unfinished and self.uses_thread:
            PROGRESS.begin()
            self._pending = PendingRun(self._poll_in_background, self._pace.interval, self._position)
            PROGRESS.take(self._pending)

    def _position(self) -> Hashable:
        return tuple(plan.bound.whereabouts() for transfer in [*self._active.values()] for plan in transfer.run.plans)

    def _detach(self) -> None:
        if self._pending:
            self._pending.over = True

    def _poll_in_background(self) -> bool:
        if not self._lock.acquire(blocking=False):
            return False
        try:
            if self._device:
                use_rank_gpu(self._device.number)
            self._poll(in_background=True)
        except BaseException as error:
            self._error = error
            return True
        finally:
            self._lock.release()
        return not self._unfinished


class ThreadQueue:
    """Stands in for `BucketQueue` if the plans share a thread, which runs them in order and needs no polls."""

    uses_thread = True

    def __init__(self) -> None:
        self._started: deque[Plan] = deque()

    def submit(self, transfers: Sequence[BucketTransfer], first_is_urgent: bool = False) -> None:
        """See `BucketQueue.submit`."""
        for transfer in transfers:
            transfer.run.plan.start(CALLS)
            self._started.append(transfer.run.plan)

    def advance(self) -> None:
        """Do nothing: the thread completes the transfers alone."""

    def wait(self, transfer: BucketTransfer | None = None) -> None:
        """Block until all transfers are complete. Raise the first error."""
        while self._started:
            self._started[0].wait()
            self._started.popleft()


def queue_for(plans: Sequence[Plan], overlap: Overlap, waits_in_order: bool) -> BucketQueue | ThreadQueue:
    """Return the queue for plans that can overlap in this way. See `BucketQueue` for waits in the engine."""
    if overlap is Overlap.OWN_THREAD:
        return ThreadQueue()
    if overlap is Overlap.CONCURRENT:
        return BucketQueue(plans, waits_in_engine=waits_in_order)
    return BucketQueue(plans, waits_in_engine=True, most_active=1)
