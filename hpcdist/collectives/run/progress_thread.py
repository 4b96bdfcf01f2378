"""Progress thread that advances non-blocking collectives while the caller computes.

MPI generally makes progress only inside MPI calls, and shared-memory collectives only when polled. Either the caller
polls its plans between pieces of work, or this thread polls them.

Between nodes, `plan.start()` hands the run to this thread. On one node the thread would only compete for the same
cores, so the caller's `test()` makes progress. Each poll takes the core from the computation, so for host memory the
thread's interval follows the observed time of a schedule's step.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager

from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.device.accelerator import Accelerator, use_rank_gpu
from hpcdist.util.backoff import LONGEST_INTERVAL, SHORTEST_INTERVAL, Pace

AUTO, CALLS, THREAD = "auto", "calls", "thread"  # progress modes: polled by the caller, or by the thread
INTERVAL = SHORTEST_INTERVAL  # seconds between two polls of a run, unless it asks for more
HANDED_OVER_INTERVAL = 1e-3  # the same if compiled code advances the run, and a poll only has to notice its end
STALLED_AFTER = 0.02  # seconds at one position, after which a run probably waits for a late rank
STALLED_GROWTH = 1 / 64  # its interval is then this fraction of the time at that position


class PendingRun:
    """A non-blocking operation in flight (a "run") that has been handed to the progress thread.

    Attributes:
        lock: Held by whichever thread is polling the run.
        over: Whether the progress thread should stop polling the run.
        error: Exception that the run raised in the progress thread, if any.
        interval: The longest sleep between two polls, in seconds.
    """

    def __init__(
        self, poll: Callable[[], bool], interval: float = INTERVAL, position: Callable[[], Hashable] | None = None
    ) -> None:
        """If `position` is given, the polls become rare while its value stays the same."""
        self.interval = interval
        self._usual_interval = interval
        self._position = position
        self._last_position: Hashable = None
        self._moved_at = time.perf_counter()
        self.lock = threading.Lock()
        self.over = False
        self.error: BaseException | None = None
        self._poll = poll

    def advance(self) -> None:
        """Poll the non-blocking operation once from the progress thread, unless another thread is polling it."""
        if not self.lock.acquire(blocking=False):
            return
        try:
            if not self.over and self._poll():
                self.over = True
            if not self.over and self._position and time.perf_counter() - self._moved_at >= STALLED_AFTER:
                self._fit_interval(self._position())
        except BaseException as error:
            self.over = True
            self.error = error  # re-raised in the caller's thread
        finally:
            self.lock.release()

    def _fit_interval(self, position: Hashable) -> None:
        now = time.perf_counter()
        if position == self._last_position:  # each poll now checks, so the first step restores the interval
            stalled_interval = min(STALLED_GROWTH * (now - self._moved_at), LONGEST_INTERVAL)
            self.interval = max(self._usual_interval, stalled_interval)
        else:
            self.interval = self._usual_interval
            self._last_position = position
            self._moved_at = now


class ProgressThread:
    """Background thread that polls all pending non-blocking operations in round-robin order.

    Attributes:
        polling: Held during the polls. Another thread takes it to free what they use.
    """

    def __init__(self) -> None:
        self.polling = threading.RLock()
        self._change = threading.Condition()
        self._runs: list[PendingRun] = []
        self._thread: threading.Thread | None = None
        self._ended = False

    def begin(self) -> None:
        """Start the progress thread if it is not running yet.

        Raises:
            RuntimeError: If the system cannot start another thread.
        """
        if self._thread is None:
            thread = threading.Thread(target=self._loop, name="hpcdist progress", daemon=True)
            thread.start()
            self._thread = thread
            atexit.register(self.end, os.getpid())  # the thread must stop before MPI is finalized

    def take(self, run: PendingRun) -> None:
        """Have the progress thread poll the non-blocking operation `run` until it finishes."""
        with self._change:
            self._runs.append(run)
            self._change.notify()

    def _loop(self) -> None:
        while interval := self._wait_for_runs():
            time.sleep(interval)  # first, because starting a run has just polled it
            use_rank_gpu()
            self.advance_runs()

    def advance_runs(self) -> None:
        """Poll each unfinished operation once."""
        with self.polling:
            for run in self._runs.copy():
                run.advance()

    def _wait_for_runs(self) -> float:
        """Block until there are unfinished operations, and return their shortest interval, or 0 at shutdown."""
        with self._change:
            self._runs = [run for run in self._runs if not run.over]
            while not (self._runs or self._ended):
                self._change.wait()
            return 0.0 if self._ended else min(run.interval for run in self._runs)

    def end(self, process: int) -> None:
        """Stop the thread for good, if this is the process with the ID `process`."""
        if self._thread is None or process != os.getpid():  # a forked child does not inherit the thread
            return
        with self._change:
            self._ended = True
            self._change.notify()
        self._thread.join()


PROGRESS = ProgressThread()


@contextmanager
def background_progress(when: Callable[[], bool] = lambda: True, interval: float = INTERVAL) -> Iterator[None]:
    """Drive MPI progress from the progress thread for the duration of the block.

    The thread calls MPI every `interval` seconds while `when()` is true. Has no effect without MPI_THREAD_MULTIPLE.
    """
    from hpcdist.transport.mpi import progress_mpi

    if not _mpi_allows_threads():
        yield
        return

    def poll() -> bool:
        if when():
            progress_mpi()
        return False

    PROGRESS.begin()
    pending = PendingRun(poll, interval)
    PROGRESS.take(pending)
    try:
        yield
    finally:
        with pending.lock:
            pending.over = True


def resolve_progress_mode(progress: str, topology: Sequence[int], on_device: bool = False) -> str:
    """Decide which thread polls a non-blocking collective: return "calls" (the caller) or "thread" (a background one).

    "auto" selects "thread" if MPI supports threads and the ranks span several nodes or use a GPU. The thread then takes
    little from the computation, and a caller that waits for its GPU cannot poll.

    Raises:
        ValueError: If `progress` is not "auto", "calls" or "thread".
        RuntimeError: If `progress` is "thread" and MPI does not provide MPI_THREAD_MULTIPLE.
    """
    if progress not in (AUTO, CALLS, THREAD):
        raise ValueError(f"progress must be {AUTO!r}, {CALLS!r} or {THREAD!r}, not {progress!r:.60}.")
    allowed = _mpi_allows_threads()
    if progress == AUTO:
        participants = topology if on_device else set(topology)  # the ranks, or for host memory the nodes
        thread_helps = len(participants) > 1
        return THREAD if thread_helps and allowed else CALLS
    if progress == THREAD and not allowed:
        raise RuntimeError(
            "progress='thread' requires MPI_THREAD_MULTIPLE, but MPI was initialized without it. Keep the default "
            "mpi4py.rc.thread_level, use an MPI built with thread support, or use progress='calls' and poll test()."
        )
    return progress


def _mpi_allows_threads() -> bool:
    from mpi4py import MPI  # gradient compression imports this module without MPI too

    return MPI.Query_thread() >= MPI.THREAD_MULTIPLE


class BackgroundRun:
    """Wraps a non-blocking operation so that the progress thread can poll it while the caller computes.

    The caller and the thread never poll the operation at the same time, and the thread stops polling once the caller
    has observed completion.
    """

    def __init__(
        self,
        program: Bound,
        topology: Sequence[int],
        accelerator: Accelerator | None,
        steps: int = 0,
        nbytes: int = 0,
    ) -> None:
        """Wrap the non-blocking operation `program` without starting it.

        Args:
            program: Program to run.
            topology: Node number of each rank.
            accelerator: Device that holds the program's buffers, or None for host memory.
            steps: The steps of its schedule. If they are known, the polls for host memory follow their observed time.
            nbytes: The bytes that this rank sends.
        """
        self._size = steps, nbytes
        self._pace = Pace() if steps and accelerator is None else None
        self._began = 0.0  # the start of a run that has been handed to the thread, until it has been timed
        self._program = program
        self._topology = topology
        self._accelerator = accelerator
        self._pending: PendingRun | None = None  # the current run, while it is attached to the progress thread

    def start(self, progress: str) -> None:
        """Start the operation, and hand it to the progress thread if `progress` asks for that.

        `progress` is "calls", "thread" or "auto"; see `resolve_progress_mode`.
        """
        mode = resolve_progress_mode(progress, self._topology, self._accelerator is not None)
        if mode == THREAD:
            PROGRESS.begin()
        if self._pending:
            with self._pending.lock:  # wait for the thread to finish its last poll
                if self._pending.over:
                    self._pending = None
        self._program.start()
        self._began = 0.0
        if mode == THREAD and self._program.running:
            self._began = time.perf_counter()
            interval = self._pace.interval if self._pace else INTERVAL
            if self._program.hand_over():
                self._pending = PendingRun(self._poll, HANDED_OVER_INTERVAL)
            else:
                self._pending = PendingRun(self._poll, interval, self._program.whereabouts)
            PROGRESS.take(self._pending)

    def _poll(self) -> bool:
        """Select the operation's GPU, if any, in the progress thread, and return whether the operation is complete."""
        if self._accelerator:
            use_rank_gpu(self._accelerator.number)
        is_complete = self._program.test()
        if is_complete:
            self._note_duration()
        return is_complete

    def _note_duration(self) -> None:
        if self._pace and self._began:
            self._pace.count(*self._size)
            self._pace.end_period(time.perf_counter() - self._began)
            self._began = 0.0

    def test(self) -> bool:
        """Make as much progress as possible without blocking. Return whether the result is ready."""
        pending = self._pending
        if pending is None:
            return self._program.test()
        with pending.lock:
            self._raise_error_of(pending)
            pending.over = self._program.test()
        if pending.over:
            self._note_duration()
            self._pending = None  # break the reference cycle, so that the buffers are freed with the plan
        return pending.over

    @property
    def in_background(self) -> bool:
        """Whether the progress thread is currently polling the operation."""
        return self._pending is not None and not self._pending.over

    def detach_progress(self) -> None:
        """Stop the progress thread from polling the operation; the caller must then call `test` or `wait`."""
        pending = self._pending
        self._pending = None
        if pending:
            with pending.lock:
                pending.over = True
            self._program.hand_over(False)
            self._raise_error_of(pending)

    def wait(self) -> None:
        """Block until the started operation is complete."""
        self.detach_progress()
        self._program.wait()
        self._note_duration()

    def _raise_error_of(self, pending: PendingRun) -> None:
        """Re-raise, once, any exception that the operation raised in the progress thread."""
        error = pending.error
        pending.error = None
        if error:
            raise error
