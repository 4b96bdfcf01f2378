"""`hpcdist train --profile`: the account of the last steps' time, and the shares of a step's parts."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.device.clock import Clock, Mark
from hpcdist.timeline.clocks import align
from hpcdist.timeline.events import BLOCKING, Events, Timeline, covered_seconds, is_kind, is_named, of_kind, since
from hpcdist.timeline.stretches import condensed
from hpcdist.timeline.summary import summarize
from hpcdist.timeline.text import account_in_words
from hpcdist.util.notes import note
from hpcdist.util.recorder import RECORDER, Kind, RankRecord, fields_of, note_of
from hpcdist.util.sampling import digits
from hpcdist.util.storage import retried
from hpcdist.util.text_files import printable_lines

STEPS = 20  # number of most recent steps kept in the timeline
WARM_UP = 3  # steps that do not count, unless the run has hardly more
MOST_EVENTS = 200_000  # spans of all ranks together, and as many details
LEAST_EVENTS = 2000  # of each rank
INSIDE = "hpcdist within the passes"


class Profile:
    """Records the parts of this rank's steps. Create it before the plans, so that they record too.

    Args:
        comm: All training ranks.
        clock: That of the device that computes. Default: the host's.

    Attributes:
        numbers: On rank 0 and after `write`, the entry `profile` of summary.json.
        figures: On rank 0 and after `write`, the function that draws profile.png.
    """

    def __init__(self, comm: MPI.Intracomm, clock: Clock | None = None) -> None:
        self.comm = comm
        self.numbers: dict[str, Any] = {}
        self.figures: list[Callable[[], None]] = []
        self._clock = clock or Clock()
        self._steps: deque[int] = deque(maxlen=STEPS + WARM_UP)  # their starts
        self._marks: deque[dict[int, Mark]] = deque(maxlen=STEPS)  # for each step: the end of each part, by its start
        self._parts: set[str] = set()  # their names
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
        self._parts.add(name)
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

    def _record(self) -> RankRecord:
        """Return the record of the steps that count, in which their parts have the times of the device."""
        self._clock.synchronize()
        first_start = self._steps[min(WARM_UP, len(self._steps) - 1)]
        whole = RECORDER.record()
        record = since(whole, first_start)
        if whole.details_since <= first_start:  # these steps lack nothing
            record = record._replace(spans_since=0, details_since=0)
        times = record.events[:, :2]
        is_step = fields_of(record.events[:, 4])["kind"] == Kind.STEP
        last_end = times[is_step, 1].max(initial=0)
        marks = {start: mark for step in self._marks for start, mark in step.items()}
        offset = time.monotonic_ns() - time.perf_counter_ns()
        device_end = 0
        for row in np.flatnonzero(np.isin(times[:, 0], [*marks]) & (record.events[:, 2] == 0) & ~is_step):
            start, end = times[row].tolist()
            times[row] = max(start, device_end), max(end, device_end, int(marks[start]() * 1e9) + offset)
            device_end = times[row, 1]
        events = record.events[times[:, 0] <= max(last_end, device_end)]
        return record._replace(events=events[np.argsort(events[:, 0], kind="stable")])

    def write(self, folder: Path, has_thread: bool = True) -> str:
        """Write profile.json (for Perfetto) to `folder`, and add to `figures`. Collective.

        Args:
            folder: The run's folder.
            has_thread: Whether a thread advances the collectives. Otherwise they stand still during the computation.

        Returns:
            On rank 0, the account, or the reason why no profile was written. On other ranks, "".
        """
        if not self._steps:
            return "" if self.comm.rank else "no profile was written because no steps were run"
        own = condensed(self._record(), max(LEAST_EVENTS, MOST_EVENTS // self.comm.size))
        everywhere = self.comm.gather((own, seconds_per_step(own.events, own.record.names, self._parts)))
        if everywhere is None:
            return ""
        ranks, parts = zip(*everywhere, strict=True)
        timeline = Timeline(rank for _, rank in sorted({rank.record.rank: rank for rank in ranks}.items()))
        align(timeline)
        summary = summarize(timeline, has_only_steps=True)
        if not has_thread:
            summary["overlapped_seconds"] = 0.0
        steps = max(len(of_kind(own.events, Kind.STEP)), 1)
        self.numbers = {"steps": steps, **_shares(parts), **_of_account(summary, steps)}
        try:
            _write_trace(timeline, folder)
        except OSError as error:  # a missing profile must not fail the run
            return f"could not write the profile: {error}"
        self.figures.append(partial(_draw, timeline, [row["rank"] for row in summary["late_ranks"]], folder))
        step = f"a step takes {digits(self.numbers['step_seconds'] * 1e3)} ms"
        heading = f"{step}; the last {steps} took {digits(summary['seconds'])} s. The mean of a rank:"
        return printable_lines(heading, *account_in_words(summary))


@retried
def _write_trace(timeline: Timeline, folder: Path) -> None:
    from hpcdist.timeline import trace

    trace.write_trace(timeline, folder / "profile.json")


def _draw(timeline: Timeline, late_ranks: Sequence[int], folder: Path) -> None:
    from hpcdist.timeline import figure  # imported late, so that only rank 0 loads Matplotlib

    try:
        retried(figure.draw)(timeline, folder / "profile.png", late_ranks)
    except OSError as error:
        note(f"could not write the profile: {error}")


def seconds_per_step(events: Events, names: Sequence[str], parts: Collection[str]) -> dict[str, float]:
    """Return a rank's mean seconds in each of the spans `parts`, in hpcdist within its passes, and in the rest."""
    steps = of_kind(events, Kind.STEP)
    is_part = is_named(events, names, *parts)
    is_pass = is_part & is_kind(events, Kind.COMPUTE)
    is_inside = is_kind(events, Kind.WORK, *BLOCKING)
    inside = covered_seconds(events.compress(is_inside))
    seconds: dict[str, float] = defaultdict(float)
    for name in parts:
        is_own = is_named(events, names, name)
        seconds[name] = covered_seconds(events.compress(is_own))
        if (is_own & is_pass).any():
            computing = covered_seconds(events.compress(is_own | is_inside)) - inside
            seconds[INSIDE] += seconds[name] - computing
            seconds[name] = computing
    seconds["other"] = max(0.0, covered_seconds(steps) - sum(seconds.values()))
    return {name: value / max(len(steps), 1) for name, value in seconds.items()}


def _shares(parts: Sequence[dict[str, float]]) -> dict[str, Any]:
    """Return the mean time of a step, and the share of each part."""
    sums = {name: sum(own.get(name, 0.0) for own in parts) for name in set().union(*parts)}
    total = sum(sums.values())
    return {
        "step_seconds": total / len(parts),
        "shares": {name: part / (total or 1) for name, part in sorted(sums.items(), key=itemgetter(1), reverse=True)},
    }


def _of_account(summary: dict[str, Any], steps: int) -> dict[str, Any]:
    """Return the profile's keys that come from a timeline's summary."""
    overlapped = summary["overlapped_seconds"]
    blocked = sum(summary["account"][part] for part in ("scatter_reduce", "all_gather", "other_communication"))
    return {
        "communication_seconds": (blocked + overlapped) / steps,
        "overlap": overlapped / (blocked + overlapped or 1),
        **{key: summary[key] for key in ("seconds", "account", "late_ranks", "slow_links")},
    }
