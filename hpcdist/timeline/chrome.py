"""Timeline events (what each rank did, and when) of real or simulated executions, and Chrome trace export."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from hpcdist.transport.keyed import MessageKey
from hpcdist.util import atomic_files

LANES = COMPUTES, SENDS, RECEIVES, ADDS, MESSAGES, WAITS = (
    "computes",
    "sends",
    "receives",
    "adds and copies",
    "all-reduces",  # gradient all-reduces of a training loop
    "waits",
)


class Event(NamedTuple):
    """An activity of one rank from `start` to `end`, in seconds.

    `lane` is its category, such as "computes" or "sends". Events of different categories may overlap.
    """

    rank: int
    name: str
    lane: str
    key: MessageKey
    start: float
    end: float


def chrome_trace(events: Iterable[Event]) -> list[dict[str, Any]]:
    """Convert timeline events to Chrome trace records for Perfetto.

    Each rank appears as a process, and each category of event (such as sends) as a thread.
    """
    trace: list[dict[str, Any]] = []
    lanes = set()
    for event in events:
        lanes.add((event.rank, LANES.index(event.lane)))
        times = {"ts": event.start * 1e6, "dur": (event.end - event.start) * 1e6}
        place = {"pid": event.rank, "tid": LANES.index(event.lane)}
        trace.append({"name": event.name, "cat": event.lane, "ph": "X", **times, **place, "args": event.key._asdict()})
    for rank in sorted({rank for rank, _ in lanes}):
        trace.append({"name": "process_name", "ph": "M", "pid": rank, "args": {"name": f"rank {rank}"}})
    for rank, lane in sorted(lanes):
        trace.append({"name": "thread_name", "ph": "M", "pid": rank, "tid": lane, "args": {"name": LANES[lane]}})
    return trace


def write_chrome_trace(events: Iterable[Event], path: Path) -> None:
    """Write timeline events to a JSON file for chrome://tracing or Perfetto."""
    write_records(chrome_trace(events), path)


def write_records(records: list[dict[str, Any]], path: Path) -> None:
    """Write the records of a Chrome trace."""
    with atomic_files.replacing(path) as draft:
        draft.write_text(json.dumps({"traceEvents": records}, allow_nan=False))
