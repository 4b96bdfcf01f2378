"""Life cycle shared by all executors of a collective or graph: start, test, wait and free.

An executor that has failed or been freed cannot run again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence

from hpcdist.device.accelerator import DeviceArray
from hpcdist.transport import PersistentRequest
from hpcdist.util.backoff import wait_until
from hpcdist.util.recorder import RECORDER, CallSpans, Kind
from hpcdist.util.watchdog import WATCHDOG, Need

IDLE, STARTED, BLOCKED, FAILED, CLOSED = range(5)  # states

# Contiguous device arrays that take the place of a plan's own for one run: windows, and any separate input. The windows
# stand for equal parts of the buffer, and no operation may cross from one to the next. A window may be shorter than its
# part, if it is on all ranks. The rest of the part is then left out.
Loan = tuple[Sequence[DeviceArray], DeviceArray]

_IN_FLIGHT: set[Bound] = set()  # keeps programs and their buffers alive while data may still arrive


def in_flight() -> list[Bound]:
    """Return the executors whose runs have been started and not completed, including failed and freed ones."""
    return [*_IN_FLIGHT.copy()]


class Bound(ABC):
    """Base class for one rank's operations of a collective or graph, bound to buffers and ready to run repeatedly.

    Call the object to execute the operations once (a "run"), or use `start`, `test` and `wait` to overlap other work.

    Results are bitwise identical on all ranks. The caller must not access the buffers between `start` and completion.

    Attributes:
        executor: Name of the executor.
        requests: Transport requests that the program owns.
        payload: Bytes that this rank sends in messages per run.
        needed: Describes a run for the watchdog's search for deadlocks, or is None.
        spins: Whether a wait that polls does so without sleeping.
        is_graph: Whether it runs a device graph. Unless that maps peer memory, it then takes a `loan`.
        loan: The arrays for the next run, or None for its own.
        outlives_free: Whether a started run cannot be withdrawn, and so continues after `free`.
        has_own_span: Whether its interpreter records each run, besides the details.
    """

    executor: str
    requests: list[PersistentRequest]
    payload = 0
    needed: Need | None = None
    spins = False
    is_graph = False
    loan: Loan | None = None
    outlives_free = False
    has_own_span = False
    _spans: CallSpans | None = None
    _inner: Bound | None = None  # the executor that this one wraps

    def __init__(self) -> None:
        self._state = IDLE
        self._run = 0
        self._unusable = ""  # reason why the program can no longer run
        WATCHDOG.watch(self)

    # --- implemented by subclasses ---

    @abstractmethod
    def _begin(self) -> None:
        """Start one execution of the collective or graph, without blocking."""

    @abstractmethod
    def _attempt(self) -> bool:
        """Make as much progress as possible without blocking. Return whether the collective or graph is complete."""

    def _complete(self) -> None:
        """Block until the started collective or graph is complete."""
        wait_until(self._attempt, self.spins)

    def _run_whole(self) -> None:
        """Execute the collective or graph once, blocking until it is complete."""
        self._begin()
        self._complete()

    @abstractmethod
    def _forget(self) -> None:
        """Drop all references to buffers."""

    @abstractmethod
    def _position(self) -> Hashable:
        """Return a value that changes as the collective or graph advances, so that the watchdog can detect a hang."""

    @abstractmethod
    def describe(self) -> str:
        """Return one line for hang reports that names this rank, its collective or graph, and what it waits for."""

    # --- common interface ---

    def __call__(self) -> object:
        """Execute the collective or graph once and block until the result is ready."""
        if self._state != IDLE:
            self._refuse()
        self._run += 1
        self._state = BLOCKED
        try:
            if self._spans:
                self._spans.around(self._run_whole)
            else:
                self._run_whole()
        except BaseException as error:
            self._fail(error)
            raise
        self._state = IDLE
        return None

    def run_polling(self, rest: Callable[[Hashable], object]) -> None:
        """Execute the collective once, and call `rest` with its position after each failed poll.

        `rest` may sleep, or raise an exception to abandon the collective.
        """
        self._launch(BLOCKED)
        if not self.running:
            return
        try:
            with RECORDER.span("waiting for a plan", Kind.WAIT):
                while not self._attempt():
                    rest(self.whereabouts())
        except BaseException as error:
            self._fail(error)
            raise
        self._end()

    def shortcut(self) -> Callable[[], object]:
        """Return the fastest function that does the same as calling this object."""
        return self

    def start(self) -> None:
        """Start the collective or graph, and make as much progress as possible without blocking."""
        self._launch(STARTED)

    def _launch(self, state: int) -> None:
        if self._state != IDLE:
            self._refuse()
        self._run += 1
        self._state = state
        _IN_FLIGHT.add(self)
        if self._spans:
            self._spans.begin(Kind.STARTED)
        try:
            self._begin()
        except BaseException as error:
            self._fail(error)
            raise
        self.test()

    def record_with(self, spans: CallSpans) -> None:
        """Record the runs in the timeline. Call this before `connect`."""
        if self._inner:
            self._inner.record_with(spans)
            return
        self._spans = spans
        spans.has_event = not self.has_own_span
        spans.payload = 0 if self.has_own_span or self.is_graph else self.payload

    def connect(self) -> None:
        """Finish the set-up of a device graph, once all ranks have bound theirs. Collective."""
        if self._inner:
            self._inner.connect()

    def hand_over(self, is_wanted: bool = True) -> bool:
        """Give the started run to a thread that needs no GIL, or take it back. Return whether such a thread has it."""
        return self._inner is not None and self._inner.hand_over(is_wanted)

    def linger(self, patience_ns: int, awake_ns: int) -> None:
        """Wait for the run without the GIL, if it can, as `Engine.resume` does. The next poll has the outcome."""
        if self._inner:
            self._inner.linger(patience_ns, awake_ns)

    def test(self) -> bool:
        """Make as much progress as possible without blocking. Return whether the result is ready."""
        if self._state == FAILED:
            self._refuse()
        if not self.running:
            return True
        try:
            is_complete = self._attempt()
        except BaseException as error:
            self._fail(error)
            raise
        if is_complete:
            self._end()
        return is_complete

    def wait(self) -> None:
        """Block until the collective or graph started by `start` is complete."""
        if self._state == FAILED:
            self._refuse()
        if not self.running:
            return
        self._state = BLOCKED
        try:
            if self._spans:
                with RECORDER.span("waiting for a plan", Kind.WAIT):
                    self._complete()
            else:
                self._complete()
        except BaseException as error:
            self._fail(error)
            raise
        self._end()

    @property
    def running(self) -> bool:
        """Whether the collective or graph has started and not yet completed. Stays true after a failure."""
        return self._state in (STARTED, BLOCKED, FAILED)

    @property
    def is_unattended(self) -> bool:
        """Whether a run has been started, and no thread waits for it."""
        return self._state == STARTED

    def abandon(self, error: BaseException) -> None:
        """End the started run as a failure. Its buffers are kept alive."""
        if self._inner and self._inner.running:
            self._inner.abandon(error)
        self._fail(error)

    @property
    def failed(self) -> bool:
        """Whether an execution of the collective or graph raised an exception. Its messages may still arrive."""
        return self._state == FAILED

    def free(self) -> None:
        """Free the message requests and release the buffers. The collective or graph cannot run again.

        If it is still in flight, the buffers are kept alive, because data may still arrive.
        """
        if self.outlives_free and self.is_unattended:
            self._unusable = "it was closed"  # `_end` then frees it
            return
        if self._inner:
            self._inner.free()
        while self.requests:  # a wrapper shares the list
            self.requests.pop().free()
        if self.running:
            _IN_FLIGHT.add(self)
        else:
            self._forget()
        self._unusable = "it was closed"
        self._state = CLOSED

    def whereabouts(self) -> Hashable:
        """Return a value that changes with each run, and as a run advances."""
        return self._run, self._position()

    def progress(self) -> Hashable | None:
        """Return (execution count, current position), which the watchdog samples to detect a hang.

        Return None unless the caller is blocked waiting for the collective or graph.
        """
        return self.whereabouts() if self._state == BLOCKED else None

    def need(self) -> Need | None:
        """Return `needed` with the position of the current run, or None between runs."""
        if self.needed is None or self._state not in (STARTED, BLOCKED):
            return None
        return self.needed._replace(position=self.whereabouts(), blocks=self._state == BLOCKED)

    def _end(self) -> None:
        if self._spans:
            self._spans.end()
        self._state = IDLE
        _IN_FLIGHT.discard(self)
        if self._unusable:
            self.free()

    def _fail(self, error: BaseException) -> None:
        self._unusable = f"its last run ended with {error!r}"
        self._state = FAILED
        self.hand_over(False)
        _IN_FLIGHT.add(self)  # pending messages and device work may still write to the buffers

    def _refuse(self) -> None:
        if self._unusable:
            raise RuntimeError(f"this plan cannot run: {self._unusable}. Create a new plan.")
        raise RuntimeError("this plan is still running; call wait() before you run it again.")


class BoundWrapper(Bound):
    """Base class of the executors that add work before and after each run of the executor `inner`."""

    def __init__(self, inner: Bound) -> None:
        self._inner: Bound = inner
        self.executor = inner.executor
        self.is_graph = inner.is_graph
        self.outlives_free = inner.outlives_free
        self.requests = inner.requests
        self.payload = inner.payload
        super().__init__()

    def _position(self) -> Hashable:
        return self._inner.whereabouts() if self._inner.running else None

    def describe(self) -> str:
        """Describe what the wrapped collective is waiting for."""
        return self._inner.describe()
