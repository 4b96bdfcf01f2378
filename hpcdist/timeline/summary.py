"""The contents of summary.json: where each rank's time has gone, and which ranks and links hold up the others."""

from __future__ import annotations

from statistics import fmean
from typing import Any

import numpy as np

from hpcdist.timeline.account import PARTS, account_of
from hpcdist.timeline.arrivals import arrivals_of, own_delays
from hpcdist.timeline.events import CALLS, Events, Ints, Timeline, is_named, of_kind
from hpcdist.timeline.links import slow_links
from hpcdist.timeline.stretches import usual_activity
from hpcdist.util.recorder import STEP_OF_A_LOOP, Kind

NOTICEABLE = 0.05  # the share of the run from which a rank or a link is named
LEAST_SECONDS = 0.01  # the same for a very short run


def summarize(timeline: Timeline, has_only_steps: bool = False) -> dict[str, Any]:
    """Return the contents of summary.json. The sums cover the time in which no rank lacks an event.

    A timeline that `has_only_steps` was cut out of a run, and has neither its start-up nor its end.
    """
    calls = of_kind(timeline.events, *CALLS)
    start = _common_start(timeline)
    end = int(timeline.events["end"].max())
    cut_calls = np.unique(calls["call"][calls["start"] < start])
    arrivals = arrivals_of(timeline, cut_calls)
    arrivals_by_rank = np.split(arrivals, np.searchsorted(arrivals["rank"], [*timeline.records])[1:])
    stretches = timeline.stretches_by_rank()
    ranks = []
    delays = {}
    for (rank, events), own_arrivals in zip(timeline, arrivals_by_rank, strict=True):
        own_calls = of_kind(events, *CALLS)
        steps = (start, end) if has_only_steps else _steps_of(timeline, rank, events, start, end)
        row = {
            "rank": rank,
            "host": timeline.records[rank].host,
            "bytes_sent": int(own_calls["sent"][~np.isin(own_calls["call"], cut_calls)].sum()),
            **account_of(stretches[rank], own_arrivals, usual_activity(events), start, end, steps),
            **_open(timeline, events),
        }
        ranks.append(row)
        if (own_arrivals["first"] < own_arrivals["last"]).any():
            delays[rank] = own_delays(own_arrivals)
    seconds = (end - start) / 1e9
    noticeable = max(NOTICEABLE * seconds, LEAST_SECONDS)
    late = _late_ranks(ranks, delays, noticeable)
    stands_out = len(late) == 1 or (len(late) > 1 and late[0]["seconds"] > 2 * late[1]["seconds"])
    size = max(record.size for record in timeline.records.values())
    return {
        "seconds": seconds,
        "is_whole_run": not any(record.details_since for record in timeline.records.values()),
        "missing_ranks": sorted({*range(size)} - {*timeline.records}),
        "account": {part: fmean(row["account"][part] for row in ranks) for part in PARTS},
        "overlapped_seconds": fmean(row["overlapped_seconds"] for row in ranks),
        "late_rank": late[0]["rank"] if stands_out else None,
        "late_ranks": late,
        "slow_links": slow_links(timeline, noticeable),
        "collectives": _collectives(timeline, calls, cut_calls),
        "ranks": ranks,
    }


def _common_start(timeline: Timeline) -> int:
    starts = [0]
    for rank, own in timeline:
        if timeline.records[rank].details_since:
            starts += own["start"][own["has_details"]][:1].tolist() or own["start"][:1].tolist()
    return max(starts)


def _steps_of(timeline: Timeline, rank: int, events: Events, start: int, end: int) -> tuple[int, int]:
    """Return when a rank's first step began and its last ended. Without an optimizer, each collective is a step."""
    of_optimizer = events.compress(is_named(events, timeline.names, STEP_OF_A_LOOP))
    for steps in (of_kind(events, Kind.STEP), of_optimizer, of_kind(events, *CALLS)):
        if len(steps):
            return start if timeline.records[rank].spans_since else int(steps["start"].min()), int(steps["end"].max())
    return start, end


def _late_ranks(ranks: list[dict[str, Any]], delays: dict[int, tuple[int, int]], least: float) -> list[dict[str, Any]]:
    """Return the ranks whose `own_delays` are at least `least` seconds, the latest first.

    A delay counts only as far as another rank has been blocked, because overlap can hide it.
    """
    longest_wait = max(row["account"]["waiting_for_later_ranks"] for row in ranks)
    late = []
    for row in ranks:
        delay, loading = (value / 1e9 for value in delays.get(row["rank"], (0, 0)))
        seconds = min(delay, longest_wait)
        if seconds >= least:
            figures = {"seconds": seconds, "waiting_for_data_seconds": min(loading, seconds)}
            late.append({"rank": row["rank"], "host": row["host"], **figures})
    return sorted(late, key=lambda row: -row["seconds"])


def _open(timeline: Timeline, events: Events) -> dict[str, str | None]:
    unfinished = events.compress(events["is_open"])
    parts = [*of_kind(unfinished, *CALLS)[:1], *of_kind(unfinished, Kind.RECEIVE)[:1]]
    return {"unfinished": ", ".join(map(timeline.name_of, parts)) or None}


def _collectives(timeline: Timeline, calls: Events, cut_calls: Ints) -> list[dict[str, Any]]:
    """Describe each kind of call, the costliest first. A call lasts from its last rank's start to the last end."""
    calls = calls.compress(~np.isin(calls["call"], np.union1d(cut_calls, calls["call"][calls["is_open"]])))
    calls = calls.take(np.lexsort((calls["call"], calls["subject"])))
    begins_call = (np.diff(calls["call"], prepend=-1) != 0) | (np.diff(calls["subject"], prepend=-1) != 0)
    begins_rank = begins_call | (np.diff(calls["rank"], prepend=-1) != 0)
    firsts = np.flatnonzero(begins_call)
    starts = np.maximum.reduceat(np.where(begins_rank, calls["start"], 0), firsts)
    seconds = (np.maximum.reduceat(calls["end"], firsts) - starts) / 1e9
    rank_counts = np.add.reduceat(begins_rank, firsts)
    has_details = np.logical_or.reduceat(calls["has_details"], firsts)
    calls = calls[firsts]
    keys = np.column_stack([calls["subject"], calls["nbytes"], rank_counts, calls["kind"] == Kind.STARTED])
    kinds, kind_of = np.unique(keys, axis=0, return_inverse=True)
    groups = np.split(np.argsort(kind_of.ravel()), np.cumsum(np.bincount(kind_of.ravel())))
    rows = [
        {
            "name": timeline.names[name],
            "nbytes": nbytes,
            "ranks": ranks,
            "is_nonblocking": bool(is_started),
            "has_details": bool(has_details[own].any()),
            "calls": len(own),
            "median_seconds": float(np.median(seconds[own])),
        }
        for (name, nbytes, ranks, is_started), own in zip(kinds.tolist(), groups, strict=False)
    ]
    return sorted(rows, key=lambda row: -row["calls"] * row["median_seconds"])
