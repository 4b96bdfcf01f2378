"""End a job that hangs in a user's all-reduce function. A thread samples the stacks, so that no call is slowed.

The job ends once all ranks have only waited for HPCDIST_TIMEOUT, and far longer than a correct all-reduce of that size
takes. A function that computes gets that limit only after SIGTERM, and in a sweep's last checks.
"""

from __future__ import annotations

import _thread
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple
from weakref import WeakSet

from hpcdist.errors import FATAL, HUNG
from hpcdist.functions.call_sites import is_at_mpi_call, polling_loop_at
from hpcdist.functions.places import place_in
from hpcdist.mpi.deadlock import SETTLE_SECONDS, SLOWEST_MEMORY, SLOWEST_NETWORK
from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.mpi.world import abort_job
from hpcdist.util.deadlines import map_within
from hpcdist.util.stop_request import is_termination_requested
from hpcdist.util.watchdog import DEADLOCK_POLL_SECONDS, MAX_POLLS_BETWEEN_SEARCHES, WATCHDOG, current_frames, timeout

logger = logging.getLogger(__name__)

PING = signal.SIGURG  # is only simulated, so it interrupts no system call
LONGEST_RESCUE = 600.0  # seconds


class Running(NamedTuple):
    """The call of a function in which this rank is.

    Attributes:
        ranks: The world ranks for which it may wait.
        nbytes: The size of its buffer.
    """

    ranks: Collection[int]
    nbytes: int


class FunctionWatch:
    """Ends the job once all ranks have only waited for far longer than an all-reduce takes, some in a function.

    Attributes:
        calls: The number of calls of functions that this rank has begun.
        awaited: The identifier of the thread for whose function the main thread waits, or None.
        running: Callback that returns the call in which this rank is, or None.
        rescue: Callback that saves what there is before the job ends, and returns what to say about that.
    """

    def __init__(self) -> None:
        self.calls = 0
        self.awaited: int | None = None
        self.running: Callable[[], Running | None] = lambda: None
        self.rescue: Callable[[], str] = lambda: ""
        self._users: WeakSet[object] = WeakSet()
        self._timeout: float | None = None
        self._expected = 0.0
        self._is_bounded = False
        self._position: object = None

    def watch_for(self, user: object) -> None:
        """Watch for as long as `user` exists, unless the user has chosen what follows the watchdog's report."""
        self._users.add(user)
        if self._timeout is None and os.environ.get("HPCDIST_TIMEOUT_ACTION") not in ("warn", "abort"):
            self._timeout = timeout()
            if self._timeout == float("inf"):
                return
            if threading.current_thread() is threading.main_thread() and signal.getsignal(PING) == signal.SIG_DFL:
                signal.signal(PING, self._note_progress)
            threading.Thread(target=self._watch, name="hpcdist function watch", daemon=True).start()

    @contextmanager
    def expecting(self, seconds: float, is_bounded: bool = False) -> Iterator[None]:
        """In the block, allow a wait `seconds`. If it `is_bounded`, that holds for a call, even if that computes."""
        self._expected = seconds
        self._is_bounded = is_bounded
        try:
            yield
        finally:
            self._expected = 0.0
            self._is_bounded = False

    def _note_progress(self, *_: object) -> None:
        self._position = None

    def _watch(self) -> None:
        """Count polls instead of reading a clock, which leaves out the time for which the process is suspended."""
        calls = overdue = 0
        in_call = 0.0  # seconds, counted only while the call has a deadline
        while True:
            time.sleep(DEADLOCK_POLL_SECONDS)
            waits = bool(self._users) and self._still_waits()
            WATCHDOG.seconds_in_mpi = WATCHDOG.seconds_in_mpi + DEADLOCK_POLL_SECONDS if waits else 0.0
            has_deadline = calls == self.calls and (self._is_bounded or is_termination_requested())
            in_call = in_call + DEADLOCK_POLL_SECONDS if has_deadline else 0.0
            calls = self.calls
            seconds = self._patience() if waits or in_call else float("inf")
            overdue = overdue + 1 if WATCHDOG.seconds_in_mpi >= seconds else 0
            is_due = overdue and (overdue.bit_count() == 1 or overdue % MAX_POLLS_BETWEEN_SEARCHES == 0)
            if is_due and (call := self.running()) and (where := OUT_OF_BAND.deadlocked(call.ranks, seconds)):
                self._end(f"deadlock: no MPI call has returned for {seconds:.0f} s; {where}")
            # The report of a deadlock has the lines of all ranks, so that gets the time to come first.
            if in_call >= seconds + 2 * SETTLE_SECONDS and (place := WATCHDOG.own_function()):
                self._end(f"hang: a rank has been for {in_call:.0f} s {'; '.join(place)}")

    def _patience(self) -> float:
        """Return the seconds for which this rank's call may wait, or infinity if it is in none."""
        call = self.running()
        if call is None or self._timeout is None:
            return float("inf")
        slowest = call.nbytes / SLOWEST_NETWORK + len(call.ranks) * call.nbytes / SLOWEST_MEMORY
        return max(self._timeout, SETTLE_SECONDS + (self._expected or slowest))

    def _still_waits(self) -> bool:
        """Return whether this rank is in the same wait for other ranks as at the last poll, and does nothing else."""
        frames = current_frames()
        del frames[threading.get_ident()]
        main = frames.pop(threading.main_thread().ident or 0, None)
        frame = frames.pop(self.awaited or 0, main)
        is_alone = not any(place_in(each) and each.f_code.co_filename != threading.__file__ for each in frames.values())
        if frame is None or not is_alone:
            return False
        wait = WATCHDOG.needs(()) or polling_loop_at(frame)
        before = self._position
        self._position = self.calls, wait or (id(frame), frame.f_lasti)
        if self._position != before:
            return False
        if wait:
            return True
        if not is_at_mpi_call(frame):
            return False
        # Python handles a signal only once the call has returned, which tells one long call from many on one line.
        if frame is main and signal.getsignal(PING) == self._note_progress:
            _thread.interrupt_main(PING)
        return True

    def _end(self, problem: str) -> None:
        rescued = map_within(lambda _: self.rescue(), [0], LONGEST_RESCUE, 1).get(0)
        logger.error("%s%s", FATAL, "; ".join(filter(None, [problem, rescued])))
        abort_job(HUNG)


FUNCTION_WATCH = FunctionWatch()
