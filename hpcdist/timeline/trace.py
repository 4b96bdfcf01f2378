"""Write a timeline as a Chrome trace, with an arrow from each send to its receive."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from hpcdist.timeline.chrome import (
    ADDS,
    COMPUTES,
    MESSAGES,
    RECEIVES,
    SENDS,
    WAITS,
    Event,
    chrome_trace,
    write_records,
)
from hpcdist.timeline.events import CALLS, PHASES, Timeline, of_kind
from hpcdist.transport.keyed import MessageKey
from hpcdist.util.recorder import Kind

MOST_EVENTS = 80_000  # spans, and as many details; a browser takes up to about 1 KB for each
THREADS_PER_LANE = 100_000  # Perfetto lists threads by their IDs, and takes 0 for the ID of the process
LANE = {
    **dict.fromkeys((Kind.STEP, Kind.COMPUTE, Kind.WORK, Kind.BACKGROUND), COMPUTES),
    **dict.fromkeys(CALLS, MESSAGES),
    **dict.fromkeys((Kind.SUM, Kind.COPY), ADDS),
    Kind.WAIT: WAITS,
    Kind.SEND: SENDS,
    Kind.RECEIVE: RECEIVES,
}


def write_trace(timeline: Timeline, path: Path) -> bool:
    """Write the latest events, and return whether those are all."""
    events = timeline.events
    is_shown = np.zeros(len(events), bool)
    for indices in (np.flatnonzero(events["kind"] < Kind.SEND), np.flatnonzero(events["kind"] >= Kind.SEND)):
        is_shown[indices[np.argsort(events["start"][indices])[-MOST_EVENTS:]]] = True
    shown = np.flatnonzero(is_shown)
    records = _records(timeline, events.take(shown))
    slices = dict(zip(shown.tolist(), records, strict=False))
    records += _spread_over_threads(records[: len(shown)])
    has_arrow = is_shown[timeline.sends] & is_shown[timeline.receives]
    messages = zip(timeline.sends[has_arrow].tolist(), timeline.receives[has_arrow].tolist(), strict=True)
    for number, (send, receive) in enumerate(messages, 1):
        records += _arrow(number, slices[send], slices[receive])
    write_records(records, path)
    return bool(is_shown.all() and of_kind(events, Kind.SEND)["nbytes"].sum() == events["sent"].sum())


def _records(timeline: Timeline, events: np.ndarray) -> list[dict[str, Any]]:
    """Return a slice for each of `events`, followed by the names of the processes."""
    calls = of_kind(events, *CALLS)
    titles = dict(calls[["call", "subject"]][np.argsort(calls["start"])].tolist())
    numbers = {call: number for number, call in enumerate(titles, 1)}
    steps: dict[int, int] = defaultdict(int)
    converted = []
    extras = []
    fields = ["start", "end", "call", "nbytes", "rank", "subject", "step", "kind", "phase", "is_open"]
    for start, end, call, nbytes, rank, subject, step, kind, phase, is_open in events[fields].tolist():
        steps[rank] += kind == Kind.STEP
        extra: dict[str, Any] = {"unfinished": True} if is_open else {}
        if call:
            extra |= {"call": numbers.get(call), "bytes": nbytes}
        if kind >= Kind.SEND:
            extra |= {"phase": PHASES[phase], "collective": timeline.names[titles[call]] if call in titles else None}
            extra |= {"peer": subject} if subject >= 0 else {}
        key = MessageKey(
            0, steps[rank], 0, step if kind >= Kind.SEND else 0, 0, 0, subject if kind == Kind.RECEIVE else rank
        )
        name = timeline.name_of({"kind": kind, "subject": subject, "phase": phase, "step": step})
        converted.append(Event(rank, name, LANE[kind], key, start / 1e9, end / 1e9))
        extras.append(extra)
    records = [record for record in chrome_trace(converted) if record["name"] != "thread_name"]
    for record, extra in zip(records, extras, strict=False):
        record.update(ts=round(record["ts"], 3), dur=round(record["dur"], 3), args=record["args"] | extra)
    return records


def _spread_over_threads(slices: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Move overlapping slices to further threads, because a viewer drops those that do not nest. Yield their names."""
    threads: dict[tuple[int, int], list[tuple[float, int]]] = defaultdict(list)  # of each lane: (end, ID), as a heap
    for record in sorted(slices, key=lambda record: record["ts"]):
        own = threads[record["pid"], record["tid"]]
        if own and own[0][0] < record["ts"]:
            record["tid"] = heapq.heappop(own)[1]
        else:
            record["tid"] = (1 + record["tid"]) * THREADS_PER_LANE + len(own)
            place = {"pid": record["pid"], "tid": record["tid"]}
            yield {"name": "thread_name", "ph": "M", **place, "args": {"name": record["cat"]}}
        heapq.heappush(own, (record["ts"] + record["dur"], record["tid"]))


def _arrow(number: int, send: dict[str, Any], receive: dict[str, Any]) -> list[dict[str, Any]]:
    flow = {"name": "message", "cat": "message", "id": number}
    arrival = max(send["ts"], round(receive["ts"] + receive["dur"] - 0.002, 3))  # it must lie within the slice
    return [
        {**flow, "ph": "s", "ts": send["ts"], "pid": send["pid"], "tid": send["tid"]},
        {**flow, "ph": "f", "bp": "e", "ts": arrival, "pid": receive["pid"], "tid": receive["tid"]},
    ]
