"""Hang detection: a background thread that reports stalled operations and can abort the job.

Environment variables:
    HPCDIST_TIMEOUT: Seconds without progress before a report (default 60). 0 or "off" disables the watchdog.
    HPCDIST_TIMEOUT_ACTION: "warn" (default) only reports, "abort" also aborts the job, and "evict" kills suspended
        ranks (SIGSTOP) if the job tolerates rank failures.

Whatever the action, a wait that can never end aborts the job; see `hpcdist.mpi.deadlock`.

Reports go to the logger "hpcdist.util.watchdog" at level WARNING, and the notice before an abort at level ERROR.
They appear on stderr unless the program configures logging.
"""

from __future__ import annotations

import contextlib
import gc
import linecache
import logging
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Collection, Hashable, Iterator
from contextvars import ContextVar
from operator import attrgetter, call, methodcaller
from types import FrameType
from typing import Any, NamedTuple, Protocol

from hpcdist.errors import HUNG
from hpcdist.util.deadlines import map_within
from hpcdist.util.paths import PACKAGE
from hpcdist.util.recorder import RECORDER

logger = logging.getLogger(__name__)

DIAGNOSIS_SECONDS = 25.0  # the longest that the search for a hang's cause may delay an abort
DEADLOCK_POLL_SECONDS = 1.0
MAX_POLLS_BETWEEN_SEARCHES = 16  # for a deadlock, while a wait lasts
_SLEEPS = ("sleep(", "readable.poll(")  # with a time limit; an idle controller or host sleeps in the second
_DEFAULT_TIMEOUT = ContextVar("default watchdog timeout", default="60")
_ALLOCATIONS_COLLECT = sys.version_info < (3, 12)
_COLLECTOR_LOCK = threading.RLock()  # keeps one thread from enabling the garbage collector under another


@contextlib.contextmanager
def no_garbage_collection() -> Iterator[None]:
    """Pause the collector for a short call into C, where on Python 3.11 any allocation can start a collection."""
    with contextlib.nullcontext() if sys.is_finalizing() else _COLLECTOR_LOCK:  # at exit, its holder never runs again
        if not (_ALLOCATIONS_COLLECT and gc.isenabled()):
            yield
            return
        gc.disable()
        try:
            yield
        finally:
            gc.enable()


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread, by its identifier.

    Python holds the lock of its list of threads meanwhile. A collection that frees a `threading.local` needs that lock
    too, so the process would freeze (CPython issue 106883).
    """
    with no_garbage_collection():
        return sys._current_frames()


def _main_thread_position() -> tuple[Any, ...]:
    """Return the `id` of the main thread's innermost frame, and that frame's file, line and instruction.

    A frame that another thread refers to keeps its variables after it has returned. That would delay the freeing of
    arrays, and mislead the checks that count references. So one call into C, which no thread interrupts, gets the
    frame, reads it and drops it.
    """
    frames = map(methodcaller("get", threading.main_thread().ident), iter(sys._current_frames, None))
    readers: tuple[Callable[[Any], Any], ...] = id, attrgetter("f_code.co_filename", "f_lineno", "f_lasti")
    with no_garbage_collection():  # as in `current_frames`
        return tuple(map(call, readers, frames))


def handled_exception(thread: threading.Thread) -> BaseException | None:
    """Return the exception whose `except` or `finally` block `thread` runs, if any."""
    with no_garbage_collection():  # as in `current_frames`
        handled: object = sys._current_exceptions().get(thread.ident or 0)
    error = handled[1] if isinstance(handled, tuple) else handled  # a tuple before Python 3.12
    return error if isinstance(error, BaseException) else None


class Watched(Protocol):
    """An operation that the watchdog can monitor."""

    def progress(self) -> Hashable | None:
        """Return a value that changes whenever the operation makes progress, or None while it is idle."""

    def describe(self) -> str:
        """Return a one-line description of what the operation is waiting for."""


class Need(NamedTuple):
    """A running operation that only other ranks can complete.

    Attributes:
        call: A name that is the same on all ranks that are in this operation.
        ranks: The world ranks that take part.
        nbytes: The size of its buffer.
        position: Changes whenever the operation makes progress or runs again.
        blocks: Whether a thread waits for it. Otherwise it has only been started.
        on_device: Whether it may also wait for a GPU.
    """

    call: str
    ranks: Collection[int]
    nbytes: int = 0
    position: Hashable = None
    blocks: bool = True
    on_device: bool = False


def timeout() -> float:
    """Return the watchdog timeout in seconds from HPCDIST_TIMEOUT, or infinity if the watchdog is disabled.

    Raises:
        ValueError: If HPCDIST_TIMEOUT is neither a non-negative number nor "off".
    """
    text = os.environ.get("HPCDIST_TIMEOUT", _DEFAULT_TIMEOUT.get())
    if text.lower() == "off":
        return float("inf")
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not seconds >= 0:
        raise ValueError(f"HPCDIST_TIMEOUT must be a number of seconds, 0 or 'off', not {text!r}.")
    return seconds or float("inf")


@contextlib.contextmanager
def only_on_request() -> Iterator[None]:
    """Within a `with` block, start neither the watchdog nor its listener unless HPCDIST_TIMEOUT is set."""
    token = _DEFAULT_TIMEOUT.set("off")
    try:
        yield
    finally:
        _DEFAULT_TIMEOUT.reset(token)


def action() -> str:
    """Return the action to take on a timeout, from HPCDIST_TIMEOUT_ACTION: "warn", "abort" or "evict".

    Raises:
        ValueError: If HPCDIST_TIMEOUT_ACTION has any other value.
    """
    text = os.environ.get("HPCDIST_TIMEOUT_ACTION", "warn")
    if text not in ("warn", "abort", "evict"):
        raise ValueError(f"HPCDIST_TIMEOUT_ACTION must be 'warn', 'abort' or 'evict', not {text!r}.")
    return text


class _Observation(NamedTuple):
    """A watched operation's last progress value, when it was first seen, and when to warn (monotonic seconds)."""

    progress: Hashable | None
    since: float
    due: float


def _try_query(query: Callable[[], Hashable]) -> Hashable:
    """Call `query`, a status method of a watched operation, and return its result or the repr of its exception.

    The watched operation runs concurrently and may free the state that the query reads.
    """
    try:
        return query()
    except Exception as error:
        return repr(error)


def _report(text: str, level: int = logging.WARNING) -> None:
    """Log a watchdog message, ignoring logging errors so that they cannot stop the watchdog or prevent an abort."""
    with contextlib.suppress(Exception):
        logger.log(level, text)


class _MainThread:
    """Lets the watchdog detect that the main thread is stuck on one line of hpcdist code, for example in an MPI call.

    This covers blocking calls that were not registered with the watchdog.
    """

    def __init__(self) -> None:
        self._where = ""

    def progress(self) -> Hashable | None:
        """Return the main thread's position in the bytecode, which stays the same while the thread is blocked.

        Return None if the thread is outside hpcdist, or is sleeping in a polling loop, which has its own timeout.
        """
        try:
            frame_id, (path, number, instruction) = _main_thread_position()
        except AttributeError:  # the thread runs no Python code
            return None
        if not path.startswith(PACKAGE):
            return None
        number = number or 0  # None for an instruction that has no source line
        line = linecache.getline(path, number).strip()
        self._where = f"{path[len(PACKAGE) :]}, line {number}: {line}"
        return None if any(sleep in line for sleep in _SLEEPS) else (frame_id, instruction)

    def describe(self) -> str:
        """Return the process ID and the source line at which the main thread was last seen."""
        return f"process {os.getpid()} is in hpcdist{self._where}"


class Watchdog:
    """Background thread that polls the watched operations for progress, about four times per timeout.

    The polling interval is kept between 20 ms and 1 s.

    Attributes:
        abort: Callback that aborts the job.
        blame: Callback that describes which ranks are holding up the others. If its argument is true, it also
            evicts stopped ranks.
        busy: Callback that returns the user's function that a watched operation is executing, or "" if there is none.
        deadlock: Callback that returns why the main thread's wait can never end, or "" if it still may.
        own_function: Callback that returns where this rank is in a user's all-reduce function and how to check that
            function, or None if it is in none.
        seconds_in_mpi: For how long this rank has been in one wait. It is counted only for users' all-reduce functions.
    """

    def __init__(self) -> None:
        self.abort: Callable[[], None] = lambda: os._exit(HUNG)
        self.blame: Callable[[bool], str] = lambda evict: ""
        self.busy: Callable[[], str] = lambda: ""
        self.deadlock: Callable[[], str] = lambda: ""
        self.own_function: Callable[[], tuple[str, str] | None] = lambda: None
        self.seconds_in_mpi = 0.0
        self._watched: weakref.WeakKeyDictionary[Watched, _Observation | None] = weakref.WeakKeyDictionary()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._limit = float("inf")
        self._action = "warn"
        self._main, self._main_seen = _MainThread(), _Observation(None, 0.0, 0.0)

    def watch(self, thing: Watched) -> bool:
        """Monitor `thing` until it is garbage-collected, and return True, unless the watchdog is disabled.

        If `thing` has a method `need` that returns a `Need` or None, it takes part in the search for deadlocks.
        """
        if sys.is_finalizing():  # no thread can start, and the watchdog's may have ended with the lock held
            return False
        if self._thread is None:
            self._limit, self._action = timeout(), action()
            if self._limit == float("inf"):
                return False
            self._thread = threading.Thread(target=self._poll, name="hpcdist watchdog", daemon=True)
            self._thread.start()
            threading.Thread(target=self._end_deadlocks, name="hpcdist deadlock search", daemon=True).start()
        with self._lock:
            self._watched[thing] = None
        return True

    def _poll(self) -> None:
        while True:
            time.sleep(min(1.0, max(0.02, self._limit / 4)))
            self._poll_once()

    def _end_deadlocks(self) -> None:
        """Abort the job once a wait can never end. This has its own thread, so that it delays no report."""
        before: list[Need] = []
        polls = 0
        while True:
            time.sleep(DEADLOCK_POLL_SECONDS)
            needs = self.needs(())
            polls = polls + 1 if needs and needs == before else 0
            before = needs
            is_due = polls.bit_count() == 1 or polls % MAX_POLLS_BETWEEN_SEARCHES == 0
            if polls and is_due and (cause := self.deadlock()):
                _report(f"hpcdist: {cause}", logging.ERROR)
                self.abort()

    def needs(self, known: Collection[int]) -> list[Need]:
        """Return the running operations if this process waits for other ranks to complete them, or else nothing.

        A `waiting` block without a `Need` counts if plans are running. It may depend on any of the `known` ranks.
        """
        with self._lock:
            things = list(self._watched)
        answers: list[object] = [_try_query(thing.need) for thing in things if hasattr(thing, "need")]
        needs = [answer for answer in answers if isinstance(answer, Need) and answer.ranks]
        if blocking := [need for need in needs if need.blocks]:
            return [*blocking, *(need._replace(call="") for need in needs if not need.blocks)]
        polling = [thing for thing in things if isinstance(thing, _Wait) and thing.what]
        if needs and polling:
            return [*needs, Need("", known, position=tuple(wait.entered for wait in polling))]
        return []

    def _poll_once(self) -> None:
        """Check all watched operations once, report those that have stalled, and abort the job if so configured.

        This is a separate method so that the thread holds no references to the operations while it sleeps.
        """
        warnings: list[str] = []
        with self._lock:
            for thing, seen in list(self._watched.items()):
                self._watched[thing] = self._check(thing, seen, time.monotonic(), warnings)
            announced = any(seen and seen.progress is not None for seen in self._watched.values())
            before = None if announced else self._main_seen
            self._main_seen = self._check(self._main, before, time.monotonic(), warnings)
        if not warnings:
            return
        _report("\n".join(warnings))
        RECORDER.write_in_time(is_last=self._action == "abort")
        evicts = self._action == "evict"
        diagnosis = map_within(self.blame, [evicts], DIAGNOSIS_SECONDS, 1)
        if cause := diagnosis.get(evicts, f"the cause was not found within {DIAGNOSIS_SECONDS:g} s"):
            _report(f"hpcdist: {cause}")
        if self._action == "abort":
            _report("hpcdist: HPCDIST_TIMEOUT_ACTION=abort ends the job.", logging.ERROR)
            self.abort()

    def _check(self, thing: Watched, seen: _Observation | None, now: float, warnings: list[str]) -> _Observation:
        """Add a message to `warnings` if the operation `thing` has made no progress for too long.

        Return the observation to pass as `seen` next time. The next warning is due when the waiting time has doubled.
        """
        progress = _try_query(thing.progress)
        if progress is None or seen is None or seen.progress != progress:
            return _Observation(progress, now, now + self._limit)
        if now < seen.due:
            return seen
        waited = now - seen.since
        warnings.append(f"hpcdist: no progress for {waited:.0f} s: {_try_query(thing.describe)}")
        return seen._replace(due=now + waited)

    def waits(self) -> list[str]:
        """Return a description of each operation that this process is currently waiting for."""
        with self._lock:
            descriptions = [
                str(_try_query(thing.describe))
                for thing in list(self._watched)
                if _try_query(thing.progress) is not None
            ]
            stands = self._main_seen.progress is not None and self._main_seen.progress == self._main.progress()
            return descriptions or [self._main.describe()] * stands


WATCHDOG = Watchdog()


class _Wait:
    def __init__(self) -> None:
        self.what: str | Callable[[], str] | None = None
        self.entered = 0  # distinguishes consecutive waits that have the same description
        self.needed: Need | None = None

    def need(self) -> Need | None:
        needed = self.needed  # read once: the waiting thread may reset it at any time
        return needed and needed._replace(position=self.entered)

    def progress(self) -> Hashable | None:
        return self.what and (self.entered, self.describe())

    def describe(self) -> str:
        what = self.what  # read once: the waiting thread may reset it at any time
        return what() if callable(what) else what or "nothing"


_waits = threading.local()


@contextlib.contextmanager
def waiting(what: str | Callable[[], str] | None, need: Need | None = None) -> Iterator[None]:
    """Mark a `with` block as a blocking wait, so that the watchdog reports `what` if the block hangs.

    Args:
        what: Description of the wait, or a function that returns one. The function is called from the watchdog
            thread, and a change in its result counts as progress. None for a wait that may take any time.
        need: The operation, if the block does nothing but wait for other ranks.
    """
    wait = getattr(_waits, "wait", None) or _Wait()
    if not hasattr(_waits, "wait") and WATCHDOG.watch(wait):
        _waits.wait = wait
    outer, wait.what = wait.what, what
    outer_need = wait.needed
    wait.needed = need
    wait.entered += 1
    try:
        yield
    finally:
        wait.what = outer
        wait.needed = outer_need
