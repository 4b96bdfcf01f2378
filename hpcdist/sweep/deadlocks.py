"""End a sweep whose ranks are deadlocked in a user's all-reduce function. This adds no work to the timed calls."""

from __future__ import annotations

import _thread
import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from mpi4py import MPI

from hpcdist.errors import FATAL, HUNG
from hpcdist.functions.call_sites import is_at_mpi_call
from hpcdist.functions.places import place_in
from hpcdist.mpi.comm_cache import ranks_in
from hpcdist.mpi.deadlock import SETTLE_SECONDS, SLOWEST_MEMORY, SLOWEST_NETWORK
from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.mpi.world import abort_job
from hpcdist.simulate.cost import Model
from hpcdist.util.shutdown import finish_work
from hpcdist.util.signals import handled
from hpcdist.util.watchdog import DEADLOCK_POLL_SECONDS, WATCHDOG, current_frames, timeout

logger = logging.getLogger(__name__)

SLOWER = 20  # times a whole buffer from each rank in turn, which is the most that a correct call should wait for
PING = signal.SIGURG  # is only simulated, so it interrupts no system call


def patience(model: Model, nbytes: int, ranks: int, nodes: int) -> float:
    """Return for how many seconds all ranks must stay in one MPI call. The model may have missed a slow link."""
    fitted = SLOWER * ranks * (model.alpha + nbytes * model.beta)
    return max(timeout(), SETTLE_SECONDS + fitted + nbytes / (SLOWEST_MEMORY if nodes == 1 else SLOWEST_NETWORK))


@contextmanager
def ending_deadlocks(comm: MPI.Intracomm, seconds: float, case: str) -> Iterator[None]:
    """End the job if, in the block, all ranks stay in one MPI call for `seconds`, and some do so in a function."""
    if seconds == float("inf") or os.environ.get("HPCDIST_TIMEOUT_ACTION") in ("warn", "abort"):
        yield  # the user has chosen what follows the watchdog's report
        return
    ranks = ranks_in(MPI.COMM_WORLD, comm)
    is_first = comm.rank == 0

    def end_if_deadlocked() -> None:
        if is_first and WATCHDOG.seconds_in_mpi >= seconds and (where := OUT_OF_BAND.deadlocked(ranks, seconds)):
            finish_work()
            logger.error("%sdeadlock at %s: no MPI call has returned for %.0f s; %s", FATAL, case, seconds, where)
            abort_job(HUNG)

    done = threading.Event()
    _reset()
    with handled([PING], lambda *_: _reset()):
        threading.Thread(target=_count, args=(done, end_if_deadlocked), name="hpcdist sweep watch", daemon=True).start()
        try:
            yield
        finally:
            done.set()
            _reset()


def _reset() -> None:
    WATCHDOG.seconds_in_mpi = -DEADLOCK_POLL_SECONDS  # the next call may begin just before the next poll


def _count(done: threading.Event, then: Callable[[], None]) -> None:
    """Count the time in the main thread's present MPI call. The time for which the process is suspended is left out.

    Python handles a signal only once the call has returned, which tells one long call from many on the same line.
    """
    while not done.wait(DEADLOCK_POLL_SECONDS):
        WATCHDOG.seconds_in_mpi += DEADLOCK_POLL_SECONDS
        if WATCHDOG.seconds_in_mpi > DEADLOCK_POLL_SECONDS and not _only_waits():
            _reset()
        _thread.interrupt_main(PING)
        then()


def _only_waits() -> bool:
    """Return whether the main thread is at an MPI call, and no other thread runs code of the user."""
    frames = current_frames()
    del frames[threading.get_ident()]
    return is_at_mpi_call(frames.pop(threading.main_thread().ident or 0)) and not any(map(place_in, frames.values()))
