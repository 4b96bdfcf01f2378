"""`hpcdist train --profile`: the last steps of the recorded timeline, and the shares of a step's time."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.device.clock import Clock, Mark
from hpcdist.simulate.timeline import ADDS, COMPUTES, MESSAGES, WAITS, Event
from hpcdist.timeline.events import CALLS, Timeline, shortened
from hpcdist.transport.keyed import Key
from hpcdist.util.recorder import RECORDER, Kind, RankRecord, note_of
from hpcdist.util.sampling import digits
from hpcdist.util.storage import retried

STEPS = 20  # number of most recent steps kept in the timeline
WARM_UP = 3  # steps that do not count, unless the run has hardly more
MOST_DETAILS = 200_000  # of all ranks together
INSIDE = "hpcdist within the passes"


class Profile:
    """Records the parts of this rank's steps. Create it before the plans, so that they record too.

    Args:
        comm: All training ranks.
        clock: That of the device that computes. Default: the host's.

    Attributes:
        numbers: On rank 0 and after `write`, the result of `shares`.
    """

    def __init__(self, comm: MPI.Intracomm, clock: Clock | None = None) -> None:
        self.comm = comm
        self.numbers: dict[str, Any] = {}
        self._clock = clock or Clock()
        self._steps: deque[int] = deque(maxlen=STEPS + WARM_UP)  # their starts
        self._marks: deque[dict[int, Mark]] = deque(maxlen=STEPS)  # for each step: the end of each part, by its start
        RECORDER.is_on = True
        RECORDER.open()

    def close(self) -> None:
        """Stop recording, unless HPCDIST_TIMELINE asks for it."""
        RECORDER.is_on = bool(RECORDER.folder)

    def begin(self) -> None:
        """Begin a step."""
        self._steps.append(time.monotonic_ns())
        self._marks.append({})
        self._step = RECORDER.spans.begin(note_of(Kind.STEP, RECORDER.name("step")), start=self._steps[-1])

    def end(self) -> None:
        """End the step."""
        RECORDER.spans.end(self._step)

    @contextmanager
    def span(self, name: str, kind: Kind, start: int = 0) -> Iterator[None]:
        """Record the block as a part of the step, which lasts until the device has run its work."""
        start = start or time.monotonic_ns()
        event = RECORDER.spans.begin(note_of(kind, RECORDER.name(name)), start=start)
        try:
            yield
        finally:
            RECORDER.spans.end(event)
            if self._marks:
                self._marks[-1][start] = self._clock.mark()

    def note_pass(self, name: str, began: float) -> None:
        """Record a pass of the model from `began`, a `time.perf_counter()` value, until now."""
        with self.span(name, Kind.COMPUTE, time.monotonic_ns() - int((time.perf_counter() - began) * 1e9)):
            pass

    def _record(self) -> tuple[RankRecord, list[Event], int]:
        """Return the record of the steps that count, the events for `shares`, and the number of those steps.

        The parts move to the times at which the device has run them, one after the other.
        """
        self._clock.synchronize()
        record = RECORDER.record()
        record = shortened(record, 2 * len(record.events), self._steps[min(WARM_UP, len(self._steps) - 1)])
        marks = {start: mark for step in self._marks for start, mark in step.items()}
        offset = time.monotonic_ns() - time.perf_counter_ns()
        events = []
        steps = step_end = pass_end = device_end = 0
        remainder = 0  # of the steps, such as the bubbles of a pipeline
        for index in np.flatnonzero(record.events[:, 4] & 15 < Kind.BACKGROUND):
            start, end, _, _, note = record.events[index].tolist()
            kind = note & 15
            lanes = [MESSAGES] if kind in CALLS else []
            if kind == Kind.STEP:
                steps, step_end = steps + 1, end
                remainder += max(0, end - start)
            if start > step_end:  # an evaluation or a checkpoint
                continue
            if start in marks:
                lanes.append(COMPUTES if kind == Kind.COMPUTE else WAITS)
                pass_end = end if kind == Kind.COMPUTE else 0
                start, end = max(start, device_end), max(end, device_end, int(marks[start]() * 1e9) + offset)
                record.events[index, :2] = start, end
                device_end = end
                remainder -= end - start
            elif start < pass_end and kind != Kind.STARTED:
                lanes.append(ADDS)
            key = Key(0, steps, 0, 0, 0, 0, record.rank)
            events += [
                Event(record.rank, record.names[note >> 32], lane, key, start / 1e9, end / 1e9) for lane in lanes
            ]
        events += [
            event._replace(name="other", lane=WAITS, start=0, end=max(0, remainder) / 1e9) for event in events[:1]
        ]
        return record, events, max(steps, 1)

    def write(self, folder: Path, has_thread: bool = True) -> str:
        """Write profile.json (for Perfetto) and profile.png to `folder`. Collective.

        Args:
            folder: The run's folder.
            has_thread: Whether a thread advances the collectives. Otherwise they stand still during the computation.

        Returns:
            On rank 0, a one-line summary or the reason why no profile was written. On other ranks, "".
        """
        if not self._steps:
            return "" if self.comm.rank else "no profile was written because no steps were run"
        record, events, steps = self._record()
        own = shortened(record, max(2000, MOST_DETAILS // self.comm.size)), _seconds(events, steps, has_thread)
        everywhere = self.comm.gather(own)
        if everywhere is None:
            return ""
        self.numbers = {"steps": steps, **shares([seconds for _, seconds in everywhere])}
        try:
            _write_files([record for record, _ in everywhere], folder)
        except OSError as error:  # a missing profile must not fail the run
            return f"could not write the profile: {error}"
        return _in_words(self.numbers)


@retried
def _write_files(records: Sequence[RankRecord], folder: Path) -> None:
    from hpcdist.timeline import clocks, figure, trace  # imported late, so that only rank 0 loads Matplotlib

    timeline = Timeline(record for _, record in sorted({record.rank: record for record in records}.items()))
    clocks.align(timeline)
    trace.write_trace(timeline, folder / "profile.json")
    figure.draw(timeline, folder / "profile.png")


def _seconds(events: Sequence[Event], steps: int, has_thread: bool = True) -> tuple[dict[str, float], float, float]:
    """Return a rank's seconds per step: in each part, in collectives, and in collectives beside its computation.

    The lane COMPUTES has the passes, ADDS what hpcdist does within them, and WAITS the other parts.
    """
    passes, inside, others, calls = (
        [e for e in events if e.lane == lane] for lane in (COMPUTES, ADDS, WAITS, MESSAGES)
    )
    parts: dict[str, float] = defaultdict(float)
    for event in others:
        parts[event.name] += (event.end - event.start) / steps
    for name in {event.name for event in passes}:
        named = [event for event in passes if event.name == name]
        parts[name] = (covered(named + inside) - covered(inside)) / steps
        parts[INSIDE] += max(0.0, covered(named) / steps - parts[name])
    computing = covered(passes + inside) - covered(inside)
    computing_alone = covered(passes + inside + calls) - covered(inside + calls)
    overlapped = max(0.0, computing - computing_alone) if has_thread else 0.0
    return parts, covered(calls) / steps, overlapped / steps


def shares(ranks: Sequence[tuple[dict[str, float], float, float]]) -> dict[str, Any]:
    """Return the mean time of a step, the share of each part, and the time and overlap of the collectives."""
    parts, communicating, overlapped = zip(*ranks, strict=True)
    sums = {name: sum(own.get(name, 0.0) for own in parts) for name in set().union(*parts)}
    total = sum(sums.values())
    return {
        "step_seconds": total / len(ranks),
        "shares": {name: part / total for name, part in sorted(sums.items(), key=itemgetter(1), reverse=True)},
        "communication_seconds": sum(communicating) / len(ranks),
        "overlap": sum(overlapped) / (sum(communicating) or 1),
    }


def _in_words(numbers: dict[str, Any]) -> str:
    parts = ", ".join(f"{name} {share:.0%}" for name, share in numbers["shares"].items())
    return (
        f"a step takes {digits(numbers['step_seconds'] * 1e3)} ms: {parts}; the gradient all-reduce took "
        f"{digits(numbers['communication_seconds'] * 1e3)} ms, "
        f"{numbers['overlap']:.0%} of it overlapped with computation"
    )


def summarize_events(everywhere: Sequence[Sequence[Event]], steps: int) -> str:
    """Summarize all ranks' events in one line: mean step time, its breakdown, and the communication overlap."""
    return _in_words(shares([_seconds(events, steps) for events in everywhere]))


def covered(events: Sequence[Event]) -> float:
    """Return the number of seconds during which at least one of the events was in progress."""
    seconds = until = 0.0
    for event in sorted(events, key=lambda event: event.start):
        seconds += max(0.0, event.end - max(event.start, until))
        until = max(until, event.end)
    return seconds
