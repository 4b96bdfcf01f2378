"""Record what this rank does, for `HPCDIST_TIMELINE` and `hpcdist train --profile`. `hpcdist.timeline` reads it.

An event is five int64: its start and end in nanoseconds of the monotonic clock, the ID of its collective, its bytes
and its *note*. It is stored at its start with the end 0, so that a hang shows what is open. C and Python each write
two rings of events: one for spans, and one for the much more numerous details of the collectives.
"""

from __future__ import annotations

import atexit
import itertools
import json
import logging
import os
import re
import signal
import struct
import sys
import threading
import time
import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from enum import IntEnum
from functools import wraps
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, cast

from hpcdist.util.deadlines import map_within
from hpcdist.util.launcher_variables import launch_of

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

VARIABLE = "HPCDIST_TIMELINE"
FORMAT_VERSION = 1
MOST_SPANS = 1 << 16  # per ring; powers of two
MOST_DETAILS = 1 << 17
WRITE_SECONDS = 10  # for which a failing job waits for its file, because the file system may be what hangs
LINGER_SECONDS = 0.7  # after SIGTERM; mpirun kills the ranks that are still writing as soon as one has ended
ROUND_SHIFT, LAST_ROUND = 24, 255
NOBODY = -1  # in place of an unknown peer
SAME_CALL = "same-call check"  # the name of a call that only compares arguments
STEP_OF_A_LOOP = "DistributedOptimizer.step"
HANDING_OVER = "handing over gradients"  # the name of hpcdist's spans within a backward pass
SETTING_UP = "setting up"
LOADING = "loading samples"
SAVING = "saving a checkpoint"
COMPLETING = "completing a checkpoint"
RESTORING = "restoring a checkpoint"
KERNELS = "the program's kernels"  # the name of a span that lasts until the GPU has run them
INPUT_KERNELS = "the program's kernels before a collective"  # the same, if the next call begins only after them
UNRECORDED = nullcontext()

_EVENT = struct.Struct("5q")
_HEADER = 2  # words before a ring's events: their number so far, and the capacity


class Kind(IntEnum):
    """The kind of an event. The details begin with SEND."""

    CALL = 1  # a collective that blocks its thread
    STARTED = 2  # one that runs beside the program
    WAIT = 3
    WORK = 4  # other time inside hpcdist
    COMPUTE = 5  # a pass of the trainer's model, or the program's kernels
    STEP = 6
    BACKGROUND = 7  # work in another thread
    SEND = 8
    RECEIVE = 9
    SUM = 10
    COPY = 11


class Phase(IntEnum):
    """The part of a collective to which a detail belongs."""

    OTHER = 0
    CHECK = 1  # that all ranks make the same call; a small call's data rides with it
    SCATTER_REDUCE = 2
    ALL_GATHER = 3


def note_of(kind: int, subject: int = NOBODY, phase: int = Phase.OTHER, step: int = 0) -> int:
    """Pack a note. Its `subject` is the world rank of a message's peer, or the index of a span's name.

    A collective has the `step` 1 if no rank can end it before all have started it. The host interpreters add the
    round of a detail, up to `LAST_ROUND`, from the bit `ROUND_SHIFT`.
    """
    return kind | phase << 4 | step % (1 << 16) << 8 | subject << 32


def fields_of(note: Any) -> dict[str, Any]:
    """Unpack a note, or an array of them."""
    return {
        "kind": note & 15,
        "phase": note >> 4 & 15,
        "step": note >> 8 & 0xFFFF,
        "round": note >> ROUND_SHIFT & LAST_ROUND,
        "subject": note >> 32,
    }


class _Thread(threading.local):
    in_background = False


THIS_THREAD = _Thread()  # a thread that runs collectives beside the program says so here


class Ring:
    """The latest events, laid out as in `kernels/engine/recording.h`. Any thread may add to it."""

    def __init__(self, capacity: int) -> None:
        self.words = array("q", [0]) * (_HEADER + 5 * capacity)
        self.words[1] = self._capacity = capacity
        self._numbers = itertools.count(1)

    def begin(self, note: int, call: int = 0, nbytes: int = 0, start: int = 0) -> int:
        """Store an event that starts now or at `start`, and return its number."""
        self.words[0] = number = next(self._numbers)
        offset = 8 * (_HEADER + 5 * (number % self._capacity))
        _EVENT.pack_into(self.words, offset, start or time.monotonic_ns(), 0, call, nbytes, note)
        return number

    def restore(self, words: array[int]) -> None:
        """Return to an earlier copy of `words`, at the address that the C code knows."""
        memoryview(self.words)[:] = memoryview(words)
        self._numbers = itertools.count(words[0] + 1)

    def amend(self, number: int, note: int, nbytes: int) -> None:
        """Replace the note and the bytes of an event, unless it has been overwritten."""
        if self.words[0] - number < self._capacity:
            first = _HEADER + 5 * (number % self._capacity)
            self.words[first + 3] = nbytes
            self.words[first + 4] = note

    def end(self, number: int) -> None:
        """End an event, unless it has been overwritten, or `number` is 0."""
        if number and self.words[0] - number < self._capacity:
            self.words[_HEADER + 5 * (number % self._capacity) + 1] = time.monotonic_ns()


class Track:
    """The calls of a group of ranks with one tag. They run one at a time, so all ranks count the same IDs.

    Attributes:
        ranks: The world rank of each peer.
        address: That of its C struct.
    """

    def __init__(self, ranks: Sequence[int], first_call: int) -> None:
        self.ranks = ranks
        self._words = array("q", [first_call, Kind.CALL, *(ring.words.buffer_info()[0] for ring in RECORDER.compiled)])
        self.address = self._words.buffer_info()[0]

    def expect(self, kind: Kind) -> None:
        """Set the kind of the following calls."""
        self._words[1] = kind

    def follow_thread(self) -> None:
        """Record the following calls as blocking the program, unless this thread is in the background."""
        self._words[1] = Kind.STARTED if THIS_THREAD.in_background else Kind.CALL

    def begin_call(self, note: int, nbytes: int, is_new: bool = True) -> int:
        """Begin the event of a call, or of a further part of the last one."""
        self._words[0] += is_new
        return RECORDER.spans.begin(note | self._words[1], self._words[0], nbytes)

    def begin_detail(self, note: int, nbytes: int, start: int = 0) -> int:
        """Begin an event within the current call."""
        return RECORDER.details.begin(note, self._words[0], nbytes, start)


class CallSpans:
    """Records each run of a collective as a span, and as an NVTX range.

    Attributes:
        has_event: False if the interpreter stores the span itself.
        payload: The bytes that a run sends without recording its messages.
        record_input: On a GPU, records for how long the run's input is still being computed.
    """

    has_event = True
    payload = 0
    record_input: Callable[[], object] | None = None

    def __init__(self, track: Track, title: str, nbytes: int, synchronizes: bool = False) -> None:
        self.track = track
        self._title = title
        self._nbytes = nbytes
        self._note = note_of(0, RECORDER.name(title), step=synchronizes)
        self._event = 0
        self._range: object = None

    def begin(self, kind: Kind = Kind.CALL, is_new: bool = True) -> None:
        """Begin a run, or a further part of the track's last one."""
        if self.record_input:
            self.record_input()
        self.track.expect(Kind.STARTED if THIS_THREAD.in_background else kind)
        self._range = RECORDER.begin_range(self._title)
        if self.has_event:
            self._event = self.track.begin_call(self._note, self._nbytes, is_new)
        if self.payload:
            RECORDER.details.end(self.track.begin_detail(note_of(Kind.SEND), self.payload))

    def end(self) -> None:
        """End the run."""
        RECORDER.spans.end(self._event)
        RECORDER.end_range(self._range)
        self._range = None
        self.track.follow_thread()

    def around(self, run: Callable[[], object]) -> None:
        """Call the blocking `run`."""
        self.begin()
        try:
            run()
        finally:
            self.end()


class Tracks(dict[int, Track]):
    """The tracks of a communicator, by tag. Its world `ranks` must create those of their communicators in one order."""

    def __init__(self, ranks: Sequence[int]) -> None:
        RECORDER.open()
        self._ranks = ranks
        group = hash(tuple(ranks))
        RECORDER.groups[group] += 1
        self._key = group, RECORDER.groups[group]

    def __missing__(self, tag: int) -> Track:
        return self.setdefault(tag, Track(self._ranks, hash((*self._key, tag)) % (1 << 62)))


class RankRecord(NamedTuple):
    """The contents of a rank's file.

    Attributes:
        names: The names of the spans.
        now: The monotonic clock when the record was taken. `wall` is the wall clock then.
        spans_since: The time from which no span is lacking, or 0 if none is. `details_since` is the same for details.
        events: An int64 array with a row for each event, in the order of their starts.
    """

    rank: int
    size: int
    host: str
    names: list[str]
    now: int
    wall: int
    spans_since: int
    details_since: int
    events: Any


class Marker(NamedTuple):
    """A file that exists from a rank's first use of hpcdist until it has written its record at its end.

    The name holds the fields, so that a kill or a full disk cannot leave half of them.

    Attributes:
        began: The wall clock when the rank imported hpcdist.
        launch: The `launch_digest`.
    """

    rank: int
    size: int
    began: int
    launch: int
    host: str

    @property
    def name(self) -> str:
        """The name of the file."""
        return "rank-{}-of-{}.{}.{}.{}.started".format(*self)

    @classmethod
    def parse(cls, name: str) -> Marker | None:
        """Return the marker with the file name `name`, or None for any other file."""
        match = re.fullmatch(r"rank-(\d+)-of-(\d+)\.(\d{1,19})\.(\d+)\.(.*)\.started", name)
        return cls(int(match[1]), int(match[2]), int(match[3]), int(match[4]), match[5]) if match else None


def launch_digest(launch: str) -> int:
    """Return a result of `launch_of` as a number that fits into a file name."""
    return zlib.crc32(ascii(launch).encode())


class Recorder:
    """The events of this process. Nothing is allocated before the first of them.

    Attributes:
        folder: Where the rank writes its file, or None.
        is_on: Whether spans, and the collectives that are set up from now on, are recorded.
        rank: This process's number in the job, which has `size` of them.
        nvtx: That package, if it is installed.
    """

    def __init__(self) -> None:
        folder = os.environ.get(VARIABLE)
        self.folder = Path(folder).absolute() if folder else None
        self.is_on = bool(folder)
        self.rank = 0
        self.size = 1
        self.nvtx: Any = None
        self.groups: Counter[int] = Counter()
        self._names: dict[str, int] = {}
        self._naming = threading.RLock()
        self._launch = launch_of(os.environ)
        self._began = time.time_ns()
        self._path: Path | None = None
        self._marker: Path | None = None
        self._reserving = threading.RLock()
        self._process = 0
        self._has_warned = False

    # --- recording ---

    def open(self) -> None:
        """Allocate the rings, and arrange for the file, unless that has been done."""
        if self._process:
            return
        self.spans = Ring(MOST_SPANS)
        self.details = Ring(MOST_DETAILS)
        self.compiled = Ring(MOST_SPANS), Ring(MOST_DETAILS)
        self._process = os.getpid()
        mpi = sys.modules.get("mpi4py.MPI")
        if mpi and mpi.Is_initialized() and mpi.COMM_WORLD.size > 1:
            self.rank, self.size = mpi.COMM_WORLD.rank, mpi.COMM_WORLD.size
        if self.folder:
            with suppress(ImportError):
                import nvtx

                self.nvtx = nvtx
            self._arrange_writes(self.folder)

    def set_rank(self, rank: int, size: int) -> None:
        """Set this process's place in a job that MPI has not started."""
        self.rank, self.size = rank, size
        if self.folder and self._process == os.getpid():
            self._mark(self.folder)

    def name(self, text: str) -> int:
        """Return the index of a span's name."""
        if text not in self._names:
            with self._naming:
                self._names.setdefault(text, len(self._names))
        return self._names[text]

    def span(self, name: str, kind: Kind = Kind.WORK) -> AbstractContextManager[None]:
        """Return a context manager that records its block."""
        return self._span(name, kind) if self.is_on else UNRECORDED

    def begin_span(self, name: str, kind: Kind) -> int:
        """Begin a span, and return its number for `spans.end`. In a background thread, it is of that kind."""
        self.open()
        return self.spans.begin(note_of(Kind.BACKGROUND if THIS_THREAD.in_background else kind, self.name(name)))

    @contextmanager
    def _span(self, name: str, kind: Kind) -> Iterator[None]:
        event = self.begin_span(name, kind)
        try:
            yield
        finally:
            self.spans.end(event)

    @contextmanager
    def as_one_span(self, name: str) -> Iterator[None]:
        """Record the block as a span, and drop the events within it, unless it fails or hangs."""
        with self.span(name):
            rings = (self.spans, self.details, *self.compiled) if self.is_on else ()
            copies = [ring.words[:] for ring in rings]
            yield
            for ring, words in zip(rings, copies, strict=True):
                ring.restore(words)

    def spanning(self, name: str, kind: Kind = Kind.WORK) -> Callable[[F], F]:
        """Return a decorator that records each call. While recording is off, it returns the function itself."""

        def decorate(function: F) -> F:
            @wraps(function)
            def recorded(*arguments: Any, **keywords: Any) -> Any:  # code that looks for its caller skips this frame
                event = self.begin_span(name, kind)
                try:
                    return function(*arguments, **keywords)
                finally:
                    self.spans.end(event)

            return cast("F", recorded) if self.is_on else function

        return decorate

    def iterating(self, name: str, items: Iterable[T]) -> Iterable[T]:
        """Return `items`, and record the wait for each."""
        return self._iterating(name, iter(items)) if self.is_on else items

    def _iterating(self, name: str, items: Iterator[T]) -> Iterator[T]:
        try:
            while True:
                with self._span(name, Kind.WORK):
                    drawn = [*itertools.islice(items, 1)]
                if not drawn:
                    return
                yield drawn.pop()
        finally:
            getattr(items, "close", tuple)()  # as `yield from items` would

    def begin_range(self, name: str) -> object:
        """Start an NVTX range, if the package is installed."""
        return self.nvtx and self.nvtx.start_range(name, domain="hpcdist")

    def end_range(self, started: object) -> None:
        """End the result of `begin_range`."""
        if started is not None:
            self.nvtx.end_range(started)

    def record(self) -> RankRecord:
        """Return the events so far."""
        import numpy as np

        tables = []
        since = []
        for ring in (self.spans, self.compiled[0], self.details, self.compiled[1]):
            rows = np.frombuffer(ring.words, np.int64)[_HEADER:].reshape(-1, 5)
            tables.append(rows[rows[:, 4] != 0])
            since.append(int(rows[:, 0].min()) if ring.words[0] > len(rows) else 0)
        events = np.concatenate(tables)
        events = events[np.argsort(events[:, 0], kind="stable")]
        times = time.monotonic_ns(), time.time_ns(), max(since[:2]), max(since)
        return RankRecord(self.rank, self.size, os.uname().nodename, [*self._names], *times, events)

    # --- the file ---

    def _arrange_writes(self, folder: Path) -> None:
        self._mark(folder)
        atexit.register(self.write)
        if (processes := sys.modules.get("multiprocessing")) and processes.parent_process():
            processes.util.Finalize(None, self.write, exitpriority=0)  # a forked rank skips `atexit`
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            with suppress(ValueError):  # only the main thread may set a handler
                signal.signal(signal.SIGTERM, self._write_and_terminate)

    def _mark(self, folder: Path) -> None:
        """Create this process's `Marker`, in place of any that it has."""
        path = folder / Marker(self.rank, self.size, self._began, launch_digest(self._launch), os.uname().nodename).name
        with self._warning_once():
            folder.mkdir(parents=True, exist_ok=True)
            path.touch()
            if self._marker and self._marker != path:
                self._marker.unlink(missing_ok=True)
            self._marker = path
            if self.size == 1:
                path.write_text(str(os.getpid()))  # a script may be waiting for `hpcdist timeline`

    def _write_and_terminate(self, number: int, frame: object) -> None:
        if signal.getsignal(number) == self._write_and_terminate:  # else the program's own handler has called this
            self.write_in_time()
            signal.signal(number, signal.SIG_DFL)
            if self._process == os.getpid():
                time.sleep(LINGER_SECONDS)
            signal.raise_signal(number)

    def write(self, is_last: bool = True) -> None:
        """Write this rank's file, if it has one. Unless that `is_last`, the marker says that the rank continues."""
        if not self.folder or self._process != os.getpid():
            return
        import numpy as np

        from hpcdist.util.atomic_files import replacing

        header = {"version": FORMAT_VERSION, **self.record()._asdict()}
        events = header.pop("events")
        launch = {"id": self._launch, "began": self._began}
        with self._warning_once():
            with replacing(self._own_path(self.folder)) as draft, draft.open("wb") as file:
                np.savez(file, header=json.dumps(header), launch=json.dumps(launch), events=events)
            if is_last and self._marker:
                self._marker.unlink(missing_ok=True)

    def _own_path(self, folder: Path) -> Path:
        """Return this process's file. The first call reserves a name that no other launch has taken."""
        with self._reserving:
            folder.mkdir(parents=True, exist_ok=True)
            numbers = itertools.count(1)
            while self._path is None:
                number = next(numbers)
                path = folder / (f"rank-{self.rank}.npz" if number == 1 else f"rank-{self.rank}.{number}.npz")
                with suppress(FileExistsError):
                    path.touch(exist_ok=False)
                    self._path = path
            return self._path

    def write_in_time(self, is_last: bool = True) -> None:
        """Like `write`, but return after `WRITE_SECONDS` at the latest."""
        if self.folder and self._process:
            with suppress(RuntimeError):  # no thread starts once Python is exiting, which writes the file too
                map_within(self.write, [is_last], WRITE_SECONDS, 1)

    @contextmanager
    def _warning_once(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if self.rank == 0 and not self._has_warned:  # `hpcdist timeline` names any other rank without a file
                logging.getLogger("hpcdist").warning("hpcdist: %s cannot be written: %s", VARIABLE, error)
            self._has_warned = True


RECORDER = Recorder()
