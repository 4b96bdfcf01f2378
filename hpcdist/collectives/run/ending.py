"""Complete the started runs of plans before MPI is finalized, at exit or by the program.

MPI_Finalize advances pending messages, so it crashes if Python has freed their buffers or a thread is still in MPI.
This adds no collective: the other ranks may be anywhere, and may never start the run.
"""

from __future__ import annotations

import ctypes
import logging
import os
from collections.abc import Sequence
from functools import cache
from time import monotonic

from hpcdist.collectives.run.lifecycle import Bound, in_flight
from hpcdist.collectives.run.progress_thread import PROGRESS
from hpcdist.errors import FATAL, HUNG
from hpcdist.mpi.failures import survives
from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.mpi.world import abort_job, before_finalize
from hpcdist.util import call_thread, watchdog
from hpcdist.util.backoff import Backoff

logger = logging.getLogger(__name__)

SLOWEST_TRANSFER = 1e7  # bytes/s
ADVICE = "Call wait() on each started plan, and step() after ready(), before the program ends."


@cache
def complete_runs_at_exit() -> None:
    """Install the handlers for the end of this process."""
    before_finalize(_end)


def _end() -> None:
    PROGRESS.end(os.getpid())
    try:
        _complete_runs()
    finally:  # also after Ctrl-C
        _abandon_runs()


def _started_plans() -> list[Bound]:
    """Return the executors of the plans that only need polls. Fault-tolerant groups end their own waits."""
    return [run for run in in_flight() if run.is_unattended and run.needed and run.needed.ranks]


def _complete_runs() -> None:
    """Poll the started plans, as long as another rank may still join them, and then for the time of a transfer."""
    if not (runs := _started_plans()):
        return
    nbytes = sum(run.needed.nbytes for run in runs if run.needed)
    patience = call_thread.EXIT_PATIENCE + nbytes / SLOWEST_TRANSFER
    ranks = {rank for run in runs if run.needed for rank in run.needed.ranks}
    deadline = monotonic() + watchdog.timeout()
    if _poll_for(watchdog.DEADLOCK_POLL_SECONDS):
        return
    OUT_OF_BAND.close()  # this rank now counts as finished, so that no other one waits for it in turn
    for rank in sorted(ranks):
        while OUT_OF_BAND.is_running(rank):
            if _poll_for(watchdog.DEADLOCK_POLL_SECONDS):
                return
            if monotonic() > deadline:
                logger.warning("hpcdist: the program has ended, but %s. %s", _describe(_started_plans()), ADVICE)
                return
    _poll_for(patience)


def _poll_for(seconds: float) -> bool:
    """Poll the started plans for up to `seconds`, and return whether all have ended."""
    deadline = monotonic() + seconds
    backoff = Backoff(longest=call_thread.LONGEST_SLEEP)
    while monotonic() < deadline:
        PROGRESS.advance_runs()  # a queue of buckets starts its next ones, as it does on the other ranks
        if not (runs := _started_plans()):
            return True
        for run in runs:
            try:
                run.test()
            except Exception as error:
                logger.warning("hpcdist: a started plan has failed after the end of the program: %r", error)
        backoff.rest()
    return False


def _abandon_runs() -> None:
    """Make MPI_Finalize safe for the runs that remain, or else abort the job."""
    for run in _started_plans():
        run.abandon(RuntimeError("the program has ended, and not all ranks have started the run"))
    for run in in_flight():
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(run))  # Python frees all else before mpi4py finalizes MPI
    failed = [run for run in in_flight() if run.failed]
    if failed and not call_thread.await_calls(call_thread.GIVING_UP) and not survives():
        logger.error("%sthe program has ended, but %s. %s", FATAL, _describe(failed), ADVICE)
        abort_job(HUNG)


def _describe(runs: Sequence[Bound]) -> str:
    return "; ".join(sorted({run.describe() for run in runs}))
