"""Try a user's all-reduce function on what a sweep's own data lacks: fractions, and a length with a remainder.

The function may never have been meant for those. So these checks follow the saved results, and can only warn.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from operator import attrgetter
from threading import Timer
from time import monotonic
from typing import NamedTuple, NoReturn

import click
import numpy as np
from mpi4py import MPI

from hpcdist.algorithms.custom import EXPLICIT, EXPLICIT_MAIN, is_explicit
from hpcdist.collectives.explicit_code import ExplicitRun
from hpcdist.device import Accelerator
from hpcdist.functions.known_sums import error_of_sum, random_terms
from hpcdist.kernels.reduce import DTYPES
from hpcdist.mpi.world import abort_job
from hpcdist.sweep.buffers import Buffers, DeviceBuffers
from hpcdist.sweep.interrupt import Interrupt, StoppedError
from hpcdist.sweep.record import Record, grouped
from hpcdist.sweep.shapes import Shape, run_on
from hpcdist.sweep.tune import correct_records
from hpcdist.util.backoff import wait_until
from hpcdist.util.text_files import printable
from hpcdist.util.user_code import describe_failure
from hpcdist.util.watchdog import WATCHDOG

LARGEST = 4 << 20  # bytes; the checks take the largest measured size up to this, because small ones may be special
PATIENCE = 10.0  # seconds for a check, in addition to `SLOWER` times the function's measured time
SLOWER = 10
GRACE = 2.0  # seconds by which ranks may be apart. Rank 0's deadline is earlier by this, so that it can print.
OF_MPIRUN = ("OMPI_COMM_WORLD_RANK", "MPI_LOCALRANKID")  # srun sets neither


class Trial(NamedTuple):
    """A call of the function that `measured` has timed, on `length` elements. `kind` says what is new about it."""

    measured: Record
    length: int
    kind: str

    def __str__(self) -> str:
        return f"{self.kind} ({self.length} elements of {self.measured.dtype} on {self.measured.ranks} ranks)"


class _WithoutAbort(MPI.Intracomm):
    """A function that refuses a length must not end the job with its own exit code."""

    def Abort(self, errorcode: int = 0) -> NoReturn:
        raise RuntimeError(f"it calls Abort({errorcode})")


def trials_of(records: Sequence[Record]) -> list[Trial]:
    """Return the checks for the users' functions that `records` has found correct. Those that may hang come last."""
    own = [row for row in correct_records(records) if is_explicit(row.algorithm) and row.algorithm not in EXPLICIT_MAIN]
    with_fractions = []
    with_remainder = []
    for rows in grouped(own, attrgetter("algorithm", "dtype", "ranks")).values():
        by_size = sorted(rows, key=attrgetter("nbytes"))
        row = next((row for row in reversed(by_size) if row.nbytes <= LARGEST), by_size[0])
        if "float" in row.dtype:
            with_fractions.append(Trial(row, row.count, "fractions"))
        if row.ranks > 1:
            length = max(2, row.count // row.ranks) * row.ranks - 1
            with_remainder.append(Trial(row, length, "a length that the ranks do not divide"))
    return with_fractions + with_remainder


def check(comm: MPI.Intracomm, records: Sequence[Record], accelerator: Accelerator | None, code: int) -> None:
    """Warn once of each function in rank 0's `records` that fails a check. Collective.

    If a function does not return, the job ends here with the exit code `code`.
    """
    buffers = DeviceBuffers(accelerator) if accelerator else Buffers()
    reported: set[str] = set()
    with Interrupt(comm) as interrupt, suppress(StoppedError):
        trials = comm.bcast(trials_of(records))
        for number, trial in enumerate(trials):
            interrupt.poll()
            row = trial.measured
            if row.algorithm in reported:
                continue
            seconds = PATIENCE + SLOWER * 1e-6 * row.time_us_max
            unchecked = {later.measured.algorithm for later in trials[number:]} - {row.algorithm, *reported}
            hangs = f"it hangs, or fails on only some ranks, so the job ends after at most {seconds:.0f} s"
            if unchecked:
                hangs += f", before the last check of {', '.join(sorted(unchecked))}"
            give_up = partial(_give_up, comm.rank, trial, hangs, code)
            with _deadline(seconds + (GRACE if comm.rank else 0), give_up):
                problem = run_on(comm, Shape(row.ranks, row.nodes, False), partial(_problem, trial, buffers))
            if problem:
                reported.add(row.algorithm)
                if comm.rank == 0:
                    _warn(trial, problem)


def _problem(trial: Trial, buffers: Buffers, team: MPI.Intracomm) -> str:
    """Run `trial` on the ranks `team`, and return what is wrong, or "". Collective."""
    name = trial.measured.algorithm
    terms = random_terms(team.rank, np.dtype(DTYPES[trial.measured.dtype]))
    values = buffers.put(np.resize(terms, trial.length))
    own_comm = _WithoutAbort(team.Dup())  # never freed, so that no later communicator gets its stray messages
    failure = ""
    try:
        ExplicitRun(name, own_comm, values)()
    except RuntimeError as error:
        failure = f"it fails with {describe_failure(error.__cause__ or error, name.removeprefix(EXPLICIT))}"
    all_returned = team.Ibarrier()
    deadline = monotonic() + GRACE
    wait_until(lambda: all_returned.Test() or monotonic() > deadline)
    if failure and not all_returned.Test():  # the others may wait for this rank, and never learn the cause
        _warn(trial, f"on rank {team.rank}, {failure}")
    all_returned.Wait()
    failure = next(filter(None, team.allgather(failure)), "")
    return failure or error_of_sum(team, terms, buffers.get(values, terms.dtype))


def _warn(trial: Trial, problem: str) -> None:
    click.echo(printable(f"# warning: {trial.measured.algorithm} is wrong for {trial}: {problem}"))


@contextmanager
def _deadline(seconds: float, give_up: Callable[[], None]) -> Iterator[None]:
    """Call `give_up` in another thread if the block takes `seconds`, or if the watchdog would abort the job."""
    timer = Timer(seconds, give_up)
    timer.daemon = True
    usual_abort = WATCHDOG.abort
    WATCHDOG.abort = give_up
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        WATCHDOG.abort = usual_abort


def _give_up(rank: int, trial: Trial, problem: str, code: int) -> None:
    """End this rank with the exit code `code`, although its main thread is stuck, and MPI cannot be finalized."""
    if rank == 0:
        _warn(trial, problem)
    if any(name in os.environ for name in OF_MPIRUN):  # mpirun takes an exit without MPI_Finalize for a failure
        abort_job(code)
    # After an abort, srun reports the ranks that it has killed, and MPI aborts when a connection closes. So a shell
    # replaces this process, and keeps the connections open until the other ranks have left MPI too.
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            os.set_inheritable(int(descriptor), True)
    os.execv("/bin/sh", ["sh", "-c", f"sleep {2 * GRACE:.0f}; exit {code}"])
