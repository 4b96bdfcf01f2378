"""Try a user's all-reduce function on what a sweep lacks: fractions, a remainder, unbuffered sends and a busy GPU.

A check may hang, so these follow the saved results. A finding marks the result as wrong, and fails the sweep.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from operator import attrgetter
from threading import Timer, main_thread
from time import monotonic
from typing import NamedTuple

import click
import numpy as np
from mpi4py import MPI
from xxhash import xxh3_64_intdigest

from hpcdist.algorithms.custom import is_own_function
from hpcdist.collectives.explicit_code import ExplicitRun
from hpcdist.device import Accelerator
from hpcdist.errors import HUNG, FunctionError
from hpcdist.functions.checking import CheckedComm
from hpcdist.functions.failures import cause_of, how_to_verify
from hpcdist.functions.known_sums import error_of_sum, random_terms
from hpcdist.functions.loading import HOW_TO_BE_LOSSY, is_lossy
from hpcdist.functions.places import place_in
from hpcdist.kernels.device import cupy_with_gpu
from hpcdist.kernels.reduce import DTYPES
from hpcdist.mpi.world import abort_job
from hpcdist.sweep.buffers import Buffers, DeviceBuffers
from hpcdist.sweep.measure import StoppedError, poll_stop
from hpcdist.sweep.record import Record, grouped
from hpcdist.sweep.shapes import Shape, run_on
from hpcdist.sweep.tune import correct_records
from hpcdist.util.backoff import wait_until
from hpcdist.util.stop_request import StopRequest
from hpcdist.util.text_files import printable
from hpcdist.util.watchdog import WATCHDOG, current_frames

Store = Callable[[Record, str], None]  # marks a result as wrong, and saves the warning with it

LARGEST = 4 << 20  # bytes; the checks take the largest measured size up to this, because small ones may be special
PATIENCE = 10.0  # seconds for a check, in addition to `SLOWER` times the function's measured time
SLOWER = 10
GRACE = 2.0  # seconds by which ranks may be apart. Rank 0's deadline is earlier by this, so that it can print.
OF_MPIRUN = ("OMPI_COMM_WORLD_RANK", "MPI_LOCALRANKID")  # srun sets neither
DELAY = 0.5  # seconds for which a stream is busy, in addition to `SLOWER` times the function's measured time
MOST_NOTES = 4  # about single ranks, in the report of a hang

# The kinds of trials, in their order. The first has the sweep's own data, so that only the delay can explain an error.
BUSY = "a busy stream"
FRACTIONS = "fractions"
REMAINDER = "a length that the ranks do not divide"
UNBUFFERED = "unbuffered sends"

MUST_WAIT = "call cupy.cuda.get_current_stream().synchronize() before MPI uses an array that the GPU works on"
SPIN = r"""
extern "C" __global__ void spin(unsigned long long nanoseconds) {
    unsigned long long begin, now;
    asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(begin));
    do {
        asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(now));
    } while (now - begin < nanoseconds);
}
"""


class Trial(NamedTuple):
    """A call of the function that `measured` has timed, on `length` elements. `kind` says what is new about it."""

    measured: Record
    length: int
    kind: str

    def longer_than(self, seconds: float) -> float:
        """Return `seconds`, and far more than the function takes."""
        return seconds + SLOWER * 1e-6 * self.measured.time_us_max

    def warning(self, problem: str, is_unsafe: bool = False) -> str:
        """Return the report of a `problem`. One that `is_unsafe` lies in the messages, whatever the kind of trial."""
        row = self.measured
        verdict = "is unsafe" if is_unsafe else f"is wrong for {self.kind}"
        text = f"{row.algorithm} {verdict} ({self.length} elements of {row.dtype} on {row.ranks} ranks): {problem}"
        # `verify` has no GPU, and only float32.
        can_verify = is_unsafe or (self.kind != BUSY and (self.kind != FRACTIONS or row.dtype == "float32"))
        return f"{text}; {how_to_verify(row.algorithm, row.ranks, row.dtype)}" if can_verify else text


def trials_of(records: Sequence[Record], is_on_gpu: bool = False) -> list[Trial]:
    """Return the checks for the users' functions that `records` has found correct. Those that may hang come last."""
    own = [row for row in correct_records(records) if is_own_function(row.algorithm)]
    trials = []
    for rows in grouped(own, attrgetter("algorithm", "dtype", "ranks")).values():
        by_size = sorted(rows, key=attrgetter("nbytes"))
        row = next((row for row in reversed(by_size) if row.nbytes <= LARGEST), by_size[0])
        if "float" in row.dtype:
            trials.append(Trial(row, row.count, FRACTIONS))
        if row.ranks > 1:
            multiple = 2 * row.ranks  # the length is also odd, because an algorithm may halve it on any ranks
            trials.append(Trial(row, max(1, row.count // multiple) * multiple - 1, REMAINDER))
            trials.append(Trial(row, row.count, UNBUFFERED))
            if is_on_gpu:
                trials.append(Trial(row, row.count, BUSY))
    return sorted(trials, key=lambda trial: (BUSY, FRACTIONS, REMAINDER, UNBUFFERED).index(trial.kind))


def check(
    comm: MPI.Intracomm,
    records: Sequence[Record],
    accelerator: Accelerator | None,
    store: Store = lambda measured, warning: None,
) -> bool:
    """Report once each function in rank 0's `records` that fails a check, and return whether all passed. Collective.

    If a function does not return, the job ends here with the exit code `HUNG`.
    """
    buffers = DeviceBuffers(accelerator) if accelerator else Buffers()
    reported: set[str] = set()
    with StopRequest() as stop, suppress(StoppedError):
        trials = comm.bcast(trials_of(records, bool(accelerator)))
        notes = _Notes(comm)
        for number, trial in enumerate(trials):
            poll_stop(stop, comm)
            row = trial.measured
            if row.algorithm in reported:
                continue
            seconds = trial.longer_than(PATIENCE) + (trial.longer_than(DELAY) if trial.kind == BUSY else 0)
            unchecked = {later.measured.algorithm for later in trials[number:]} - {row.algorithm, *reported}
            hangs = f"it hangs, or fails on only some ranks, so the job ends after at most {seconds:.0f} s"
            if unchecked:
                hangs += f", before the last check of {', '.join(sorted(unchecked))}"
            notes.number = number
            end = partial(_end_hang, notes, trial, hangs, store)
            with _deadline(seconds + (GRACE if comm.rank else 0), end):
                work = partial(_warning, trial, buffers, notes, seconds - GRACE)
                warning = run_on(comm, Shape(row.ranks, row.nodes, False), work)
            if warning:
                reported.add(row.algorithm)
                if comm.rank == 0:
                    _warn(trial, warning, store)
    if reported and comm.rank == 0:
        click.echo(printable(f"# FAILED: {', '.join(sorted(reported))}; --no-check skips these checks"))
    return not reported


class _Notes:
    """Tells rank 0 where the ranks are in the trial `number`, in case that hangs. Creating it is collective."""

    number = 0

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.rank = comm.rank
        self.can_send = MPI.Query_thread() == MPI.THREAD_MULTIPLE  # the main thread may be stuck within MPI
        self._comm = comm.Dup()
        self._sends: list[MPI.Request] = []
        self._own: list[tuple[int, bool, int, str]] = []

    def add(self, text: str, is_cause: bool = False) -> None:
        """Add a note. Causes come first."""
        note = self.number, not is_cause, self.rank, f"on rank {self.rank}, {text}"
        if self.rank == 0:
            self._own.append(note)
        elif self.can_send:
            self._sends.append(self._comm.isend(note, 0))
        elif is_cause:
            click.echo(printable(f"# warning: {note[-1]}"))

    def add_place(self) -> None:
        """From another thread, add the user's line at which the function stands."""
        if place := place_in(current_frames()[main_thread().ident or 0]):
            self.add(f"it stands at {place}")

    def first(self) -> list[str]:
        """On rank 0, return the first of the notes that have arrived."""
        while self.can_send and (message := self._comm.improbe()):
            self._own.append(message.recv())
        return [text for number, *_, text in sorted(self._own) if number == self.number][:MOST_NOTES]


class _DelayedRun(ExplicitRun):
    """Queues a kernel after the wait for the input. So MPI gets stale data from a function that does not wait."""

    delay: Callable[[], object]

    def _call_functions(self) -> None:
        # Open MPI's own copies happen to wait for the default stream. Code that waits for it by name is right too.
        cuda = cupy_with_gpu().cuda
        default = cuda.Stream.null
        with cuda.Stream(non_blocking=True) as stream:
            cuda.Stream.null = stream
            try:
                self.delay()
                super()._call_functions()
            finally:
                cuda.Stream.null = default
                stream.synchronize()


def _warning(trial: Trial, buffers: Buffers, notes: _Notes, seconds: float, team: MPI.Intracomm) -> str:
    """Run `trial` on the ranks `team`, and return what is wrong, or "". After `seconds`, it is about to be given up."""
    dtype = np.dtype(DTYPES[trial.measured.dtype])
    may_round = is_lossy(trial.measured.algorithm)
    has_integers = trial.kind == BUSY or (may_round and trial.kind != FRACTIONS)
    terms = random_terms(team.rank, np.dtype(int) if has_integers else dtype).astype(dtype)
    values = buffers.put(np.resize(terms, trial.length))
    # It is never freed, so that no later communicator gets its stray messages.
    own_comm = CheckedComm.of(team.Dup(), seconds / 2 if trial.kind == UNBUFFERED else 0)
    run = (_DelayedRun if trial.kind == BUSY else ExplicitRun)(trial.measured.algorithm, own_comm, values)
    if isinstance(run, _DelayedRun):
        spin = cupy_with_gpu().RawKernel(SPIN, "spin")
        spin.compile()
        run.delay = partial(spin, (1,), (1,), (np.uint64(1e9 * trial.longer_than(DELAY)),))
        team.Barrier()
    failure = ""
    try:
        with _timer(seconds, notes.add_place):
            run()
    except FunctionError as error:
        failure = f"it fails with {cause_of(error.__cause__ or error, values)}"
    unsafe = own_comm.problem(team.rank)
    all_returned = team.Ibarrier()
    deadline = monotonic() + GRACE
    wait_until(lambda: all_returned.Test() or monotonic() > deadline)
    if failure and not all_returned.Test():  # the others may wait for this rank, and never learn the cause
        notes.add(failure, is_cause=True)
    all_returned.Wait()
    result = buffers.get(values, dtype)
    failures, unsafes, digests = zip(
        *team.allgather((failure, unsafe, xxh3_64_intdigest(result.tobytes()))), strict=True
    )
    if any(failures):
        return trial.warning(next(filter(None, failures)))
    if any(unsafes):
        return trial.warning(next(filter(None, unsafes)), is_unsafe=True)
    if (has_integers or not may_round) and (problem := error_of_sum(team, terms, result)):
        advice = {BUSY: f"; {MUST_WAIT}", FRACTIONS: f"; {HOW_TO_BE_LOSSY}"}
        return trial.warning(problem + advice.get(trial.kind, ""))
    if other := next((rank for rank, digest in enumerate(digests) if digest != digests[0]), 0):
        return trial.warning(f"ranks 0 and {other} round the sums differently, and training needs the same bits on all")
    return ""


def _warn(trial: Trial, warning: str, store: Store) -> None:
    click.echo(printable(f"# warning: {warning}"))
    try:
        store(trial.measured, warning)
    except (OSError, ValueError) as error:
        click.echo(printable(f"# warning: this could not be saved with the results: {error}"))


@contextmanager
def _timer(seconds: float, call: Callable[[], None]) -> Iterator[None]:
    """Make `call` in another thread if the block takes `seconds`."""
    timer = Timer(seconds, call)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


@contextmanager
def _deadline(seconds: float, give_up: Callable[[], None]) -> Iterator[None]:
    """Call `give_up` in another thread if the block takes `seconds`, or if the watchdog would abort the job."""
    usual_abort = WATCHDOG.abort
    WATCHDOG.abort = give_up
    try:
        with _timer(seconds, give_up):
            yield
    finally:
        WATCHDOG.abort = usual_abort


def _end_hang(notes: _Notes, trial: Trial, problem: str, store: Store) -> None:
    """End this rank with the exit code `HUNG`, although its main thread is stuck, and MPI cannot be finalized."""
    if notes.rank == 0:
        _warn(trial, trial.warning("; ".join([problem, *notes.first()])), store)
    if any(name in os.environ for name in OF_MPIRUN):  # mpirun takes an exit without MPI_Finalize for a failure
        abort_job(HUNG)
    # After an abort, srun reports the ranks that it has killed, and MPI aborts when a connection closes. So a shell
    # replaces this process, and keeps the connections open until the other ranks have left MPI too.
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            os.set_inheritable(int(descriptor), True)
    os.execv("/bin/sh", ["sh", "-c", f"sleep {2 * GRACE:.0f}; exit {HUNG}"])
