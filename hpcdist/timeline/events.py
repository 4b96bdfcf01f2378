"""Read the ranks' records into one table of events, and pair sends with receives."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.util.recorder import FORMAT_VERSION, LAST_ROUND, ROUND_SHIFT, STEP_OF_A_LOOP, Kind, Phase, RankRecord

Events = NDArray[np.void]
Ints = NDArray[np.int64]

EVENT = np.dtype(
    [
        *((name, np.int64) for name in ("start", "end", "call", "nbytes")),
        *((name, np.int32) for name in ("rank", "subject", "step")),
        ("kind", np.uint8),
        ("phase", np.uint8),
        ("round", np.uint8),
        ("is_open", np.bool_),  # it had not ended when the record was taken
    ],
    align=True,
)
CALLS = Kind.CALL, Kind.STARTED
BLOCKING = Kind.CALL, Kind.WAIT
PHASES = {
    Phase.SCATTER_REDUCE: "scatter-reduce",
    Phase.ALL_GATHER: "all-gather",
    Phase.CHECK: "check",
    Phase.OTHER: "other",
}
_MIXER = 0x2545F4914F6CDD1D  # odd; products with it wrap around


def read_record(path: Path) -> RankRecord:
    """Return the contents of a rank's file. Raise ValueError if it is damaged, or has a later format."""
    try:
        with path.open("rb") as file, np.load(file) as arrays:
            header = json.loads(str(arrays["header"]))
            if (version := header.pop("version")) == FORMAT_VERSION:
                return RankRecord(**header, events=arrays["events"].reshape(-1, 5))
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    except (ValueError, KeyError, TypeError, EOFError, NotImplementedError, zipfile.BadZipFile) as error:
        raise ValueError(f"{path} is damaged, or is not the record of a timeline") from error
    raise ValueError(f"{path} has the format {version}; upgrade hpcdist to read it")


def shortened(record: RankRecord, most: int, since: int = 0) -> RankRecord:
    """Return `record` from the time `since`, with at most the `most` latest details, and half as many spans."""
    starts = record.events[:, 0]
    is_detail = record.events[:, 4] & 15 >= Kind.SEND
    spans_since = max(record.spans_since, since, *starts[~is_detail][: -most // 2][-1:] + 1)
    details_since = max(record.details_since, spans_since, *starts[is_detail][:-most][-1:] + 1)
    events = record.events[starts >= np.where(is_detail, details_since, spans_since)]
    return record._replace(events=events, spans_since=spans_since, details_since=details_since)


def is_kind(events: Events, *kinds: Kind) -> NDArray[np.bool_]:
    """Return which of `events` have one of `kinds`."""
    return np.isin(np.arange(16), kinds)[events["kind"]]


def of_kind(events: Events, *kinds: Kind) -> Events:
    """Return those of `events` that have one of `kinds`."""
    return events.compress(is_kind(events, *kinds))


def covered_until(events: Events, times: Ints) -> Ints:
    """Return for how long before each of `times` any of a rank's `events` has been in progress."""
    if not len(events):
        return np.zeros_like(times)
    starts = events["start"]
    ends = np.maximum.accumulate(events["end"])
    totals = np.cumsum(ends - np.maximum(starts, np.concatenate([starts[:1], ends[:-1]])))
    last = np.searchsorted(starts, times, "right") - 1
    return np.where(last < 0, 0, totals[last] - np.maximum(ends[last] - times, 0))


def covered_seconds(events: Events) -> float:
    """Return for how long any of a rank's `events` has been in progress."""
    return float(covered_until(events, np.array([np.iinfo(np.int64).max // 2]))[0]) / 1e9


class Timeline:
    """The events of a job. Their times are on each rank's own clock, until `clocks.align` has moved them.

    Attributes:
        records: The record of each rank that has one, without its events.
        names: The names of the spans, by their `subject`.
        events: All events, by rank and start.
        sends: The index of each send whose receive has ended. `receives` has the index of that.
    """

    def __init__(self, records: Iterable[RankRecord]) -> None:
        """Take the `records` in the order of their ranks."""
        self.records: dict[int, RankRecord] = {}
        names: dict[str, int] = {}
        tables = []
        for record in records:
            tables.append(_decoded(record, names))
            self.records[record.rank] = record._replace(events=None)
        self.names = [*names]
        self._ends = np.cumsum([len(table) for table in tables])
        self.events: Events = np.concatenate(tables)
        sends, send_keys = self._keyed(Kind.SEND, "rank", "subject")
        receives, receive_keys = self._keyed(Kind.RECEIVE, "subject", "rank")
        _, sent, received = np.intersect1d(send_keys, receive_keys, assume_unique=True, return_indices=True)
        has_arrived = ~self.events["is_open"][receives[received]]
        self.sends: Ints = sends[sent][has_arrived]
        self.receives: Ints = receives[received][has_arrived]

    def __iter__(self) -> Iterator[tuple[int, Events]]:
        """Yield each rank with a view of its events."""
        return zip(self.records, np.split(self.events, self._ends[:-1]), strict=True)

    def _keyed(self, kind: Kind, sender: str, receiver: str) -> tuple[Ints, Ints]:
        """Return the indices of messages, and a hash of each one's call, ranks, and position between those ranks."""
        events = self.events
        indices = np.flatnonzero(events["kind"] == kind)
        keys = (events["call"][indices] * _MIXER + events[sender][indices]) * _MIXER + events[receiver][indices]
        order = np.argsort(keys, kind="stable")
        keys = keys[order]
        return indices[order], keys * _MIXER + (np.arange(len(keys)) - np.searchsorted(keys, keys))

    def named(self, events: Events, name: str) -> Events:
        """Return the spans among `events` that have `name`."""
        index = self.names.index(name) if name in self.names else -1
        return events.compress((events["kind"] < Kind.SEND) & (events["subject"] == index))

    def step_ends(self, events: Events) -> Ints:
        """Return when the steps of a rank's `events` end, if it runs the trainer or a `DistributedOptimizer`."""
        steps = of_kind(events, Kind.STEP)
        return (steps if len(steps) else self.named(events, STEP_OF_A_LOOP))["end"]

    def name_of(self, event: np.void | Mapping[str, Any]) -> str:
        """Return the name of a span, or the description of a detail."""
        if event["kind"] < Kind.SEND:
            return self.names[event["subject"]]
        action = Kind(event["kind"]).name.lower()
        if event["subject"] >= 0:
            action += f" {'to' if event['kind'] == Kind.SEND else 'from'} rank {event['subject']}"
        phase = f"{PHASES[event['phase']]}, " if event["phase"] else ""
        return f"{phase}step {event['step']}: {action}"


def _decoded(record: RankRecord, names: dict[str, int]) -> Events:
    """Return a rank's events, and add its names to `names`. A call keeps either all of its details or none."""
    start, end, call, nbytes, note = record.events.T
    events = np.zeros(len(start), EVENT)
    events["start"] = start
    events["is_open"] = end < start
    events["end"] = np.where(end < start, record.now, end)
    events["call"] = call
    events["nbytes"] = nbytes
    events["rank"] = record.rank
    events["kind"] = note & 15
    events["phase"] = note >> 4 & 15
    events["step"] = note >> 8 & 0xFFFF
    events["round"] = note >> ROUND_SHIFT & LAST_ROUND
    events["subject"] = note >> 32
    is_span = events["kind"] < Kind.SEND
    indices = np.array([names.setdefault(name, len(names)) for name in record.names], np.int32)
    events["subject"][is_span] = indices[events["subject"][is_span]]
    is_call = is_kind(events, *CALLS)
    whole_calls = np.setdiff1d(call[is_call], call[is_call & (start < record.details_since)])
    if record.spans_since:  # the first may be the second phase of an explicit call
        whole_calls = np.setdiff1d(whole_calls, call[is_call][:1])
    return events.compress(is_span | np.isin(call, whole_calls))
