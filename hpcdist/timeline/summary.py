"""Where each rank's time has gone, and which rank the others wait for."""

from __future__ import annotations

from collections.abc import Iterator
from functools import reduce
from typing import Any

import numpy as np

from hpcdist.timeline.events import (
    BLOCKING,
    CALLS,
    PHASES,
    Events,
    Ints,
    Timeline,
    covered_seconds,
    covered_until,
    is_kind,
    of_kind,
)
from hpcdist.util.recorder import HANDING_OVER, SAME_CALL, STEP_OF_A_LOOP, Kind, Phase
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import abridged, format_bytes, plural

KEYS = {phase: f"{name.replace('-', '_')}_seconds" for phase, name in PHASES.items()}
SHOWN_COLLECTIVES = 4

# A late rank works longer than all others before some calls: by a clear lead, often, and in much of its time.
LEAST_LEAD_NS = 2_000_000
LEAST_LEAD_SHARE = 0.02
LEAST_TIMES = 4
LEAST_TIME_SHARE = 0.1
LEAST_T = 3.0  # the sum of its leads over their root of squares; below that, it must hardly ever trail


def summarize(timeline: Timeline) -> dict[str, Any]:
    """Return the contents of summary.json. The sums cover the time in which no rank lacks an event."""
    events = timeline.events
    since = _common_start(timeline)
    cut_calls = np.unique(events["call"][is_kind(events, *CALLS) & (events["start"] < since)])
    ranks = []
    for rank, own in timeline:
        kept = own.compress((own["start"] >= since) & ~np.isin(own["call"], cut_calls))
        ranks.append(
            {"rank": rank, "host": timeline.records[rank].host, **_totals(timeline, kept), **_open(timeline, own)}
        )
    size = max(record.size for record in timeline.records.values())
    return {
        "seconds": int(events["end"].max() - since) / 1e9,
        "is_whole_run": not any(record.details_since for record in timeline.records.values()),
        "missing_ranks": sorted({*range(size)} - {*timeline.records}),
        "late_rank": late_rank(timeline),
        "collectives": _collectives(timeline, of_kind(events, *CALLS), cut_calls),
        "ranks": ranks,
    }


def _common_start(timeline: Timeline) -> int:
    starts = [0]
    for rank, own in timeline:
        if timeline.records[rank].details_since:
            is_detailed = np.isin(own["call"], own["call"][own["kind"] >= Kind.SEND])
            starts += own["start"][is_detailed][:1].tolist() or own["start"][:1].tolist()
    return max(starts)


def _totals(timeline: Timeline, events: Events) -> dict[str, float]:
    """Sum up a rank's events. The time up to the end of a detail, since that of the last, belongs to its phase."""
    calls = of_kind(events, *CALLS)
    details = events.compress(events["kind"] >= Kind.SEND)
    details = details.take(np.argsort(details["end"], kind="stable"))
    lengths = np.diff(covered_until(calls, details["end"]), prepend=0)
    if len(details):  # an earlier call may have no details
        ids, firsts = np.unique(calls["call"], return_index=True)
        lengths = np.minimum(lengths, details["end"] - calls["start"][firsts[np.searchsorted(ids, details["call"])]])
    phases = np.bincount(details["phase"], lengths, len(KEYS)) / 1e9
    checks = timeline.named(calls, SAME_CALL)
    phases[Phase.CHECK] += covered_seconds(checks.compress(~np.isin(checks["call"], details["call"])))
    phases[Phase.OTHER] = max(0.0, covered_seconds(calls) - phases[1:].sum())
    working = covered_seconds(of_kind(events, Kind.SUM, Kind.COPY))
    return {
        "bytes_sent": int(of_kind(details, Kind.SEND)["nbytes"].sum()),
        **{key: float(phases[phase]) for phase, key in KEYS.items()},
        "summing_seconds": working,
        "waiting_seconds": covered_seconds(of_kind(events, *BLOCKING, Kind.SUM, Kind.COPY)) - working,
    }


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
    calls = calls[firsts]
    events = timeline.events
    has_details = np.isin(calls["call"], events["call"][(events["kind"] >= Kind.SEND) & (events["nbytes"] > 0)])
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


def late_rank(timeline: Timeline) -> int | None:
    """Return the rank that regularly works longest in a step, or else between two collectives, or None.

    Arrival times would also blame a rank that the previous all-reduce has released last, and need exact clocks.
    """
    suspects = (_slowest(busy) for busy in _busy_times(timeline))
    return next(([*timeline.records][row] for row in suspects if row is not None), None)


def _slowest(busy: Ints) -> int | None:
    if len(busy) < 2 or busy.shape[1] < LEAST_TIMES:
        return None
    second, longest = np.sort(busy, axis=0)[-2:]
    is_clear = longest - second >= np.maximum(LEAST_LEAD_NS, LEAST_LEAD_SHARE * longest)
    wins = (busy == longest) & is_clear
    suspect = int(_without_outliers(wins * (longest - second)).sum(axis=1).argmax())
    lengths = _without_outliers(longest)
    if wins[suspect].sum() < LEAST_TIMES or lengths[wins[suspect]].sum() < LEAST_TIME_SHARE * lengths.sum():
        return None
    leads = _without_outliers(busy[suspect] - np.delete(busy, suspect, axis=0)).astype(float)
    needed = np.minimum(LEAST_T * np.sqrt((leads**2).sum(axis=1)), 0.8 * abs(leads).sum(axis=1))
    return suspect if (leads.sum(axis=1) >= needed).all() else None


def _without_outliers(values: Ints) -> Ints:
    """Zero the two largest values of each row if they stand out, so that a set-up or a checkpoint decides nothing."""
    limits = np.sort(abs(values))[..., -3, None]
    return np.where(abs(values) > 2 * limits, 0, values)


def _busy_times(timeline: Timeline) -> tuple[Ints, Ints]:
    """Return how long each rank has worked by itself: in each step, and between the common calls that follow a wait."""
    calls = [of_kind(own, *CALLS) for _, own in timeline]
    common = reduce(np.intersect1d, (own["call"] for own in calls))
    starts = np.array([own["start"][np.intersect1d(own["call"], common, return_indices=True)[1]] for own in calls])
    starts = starts[:, np.argsort(starts[0])]
    # These spans poll started collectives, in which an algorithm may give some ranks more to add.
    polling = [number for number, name in enumerate(timeline.names) if name in (HANDING_OVER, STEP_OF_A_LOOP)]
    blocked, inside = np.zeros((2, *starts.shape), np.int64)
    for row, (_, own) in enumerate(timeline):
        is_polling = is_kind(own, Kind.WORK) & np.isin(own["subject"], polling)
        blocked[row] = covered_until(of_kind(own, *BLOCKING), starts[row])
        inside[row] = covered_until(own.compress(is_kind(own, *BLOCKING) | is_polling), starts[row])
    follows_wait = (np.diff(blocked, prepend=-1) > 0).any(axis=0)
    _, first = next(iter(timeline))
    begins_step = np.diff(np.searchsorted(timeline.step_ends(first), starts[0]), prepend=0) > 0
    return np.diff((starts - inside)[:, begins_step]), np.diff((starts - inside)[:, follows_wait])


def _call_in_words(row: dict[str, Any], all_ranks: int) -> str:
    text = f"{row['name']}, {format_bytes(row['nbytes'])}"
    if row["ranks"] != all_ranks:
        text += f" on {plural(row['ranks'], 'rank')}"
    text += f": {plural(row['calls'], 'call')}, median {digits(row['median_seconds'] * 1e3)} ms"
    return f"{text}, including any work that it overlaps" if row["is_nonblocking"] else text


def in_words(summary: dict[str, Any]) -> Iterator[str]:
    """Yield a few lines about a summary."""
    ranks = summary["ranks"]
    extent = "the whole run of" if summary["is_whole_run"] else "the last"
    yield f"{plural(len(ranks), 'rank')}, {extent} {digits(summary['seconds'])} s"
    if summary["missing_ranks"]:
        yield f"Missing ranks: {abridged(summary['missing_ranks'], 16)}. They were killed, or could not write here."
    for row in summary["collectives"][:SHOWN_COLLECTIVES]:
        yield f"  {_call_in_words(row, len(ranks))}"
    means = {key: float(np.mean([row[key] for row in ranks])) for key in ranks[0] if key.endswith("_seconds")}
    noticeable = 1e-3 * sum(means[key] for key in KEYS.values())
    phases = ", ".join(
        f"{PHASES[phase]} {digits(means[key])} s" for phase, key in KEYS.items() if means[key] > noticeable
    )
    yield f"A rank's mean time with collectives in flight: {phases or 'none'}"
    summing, waiting = digits(means["summing_seconds"]), digits(means["waiting_seconds"])
    yield f"It adds and copies for {summing} s, and waits for {waiting} s."
    least, most = (choose(ranks, key=lambda row: row["bytes_sent"]) for choose in (min, max))
    if most["bytes_sent"]:
        low, high = format_bytes(least["bytes_sent"]), format_bytes(most["bytes_sent"])
        spread = f"{low} (rank {least['rank']}) to {high} (rank {most['rank']})"
        yield f"Sent: {high} by each rank" if low == high else f"Sent: {spread}"
        with_data = (row for row in summary["collectives"] if row["nbytes"] and row["ranks"] > 1)
        if unseen := sorted({row["name"] for row in with_data if not row["has_details"]} - {SAME_CALL}):
            yield f"That lacks the messages of {', '.join(unseen)}, which are not recorded."
    else:
        yield "No data was sent in recorded messages. Shared memory has none, and a library's are not seen."
    if unfinished := [row for row in ranks if row["unfinished"]]:
        inside = abridged([row["rank"] for row in unfinished])
        yield f"Ranks that were still in a collective: {inside}; the first in {unfinished[0]['unfinished']}"
        if outside := [row["rank"] for row in ranks if not row["unfinished"]]:
            yield f"Ranks that were in no collective: {abridged(outside)}"
    if summary["late_rank"] is not None:
        yield f"The others regularly wait for rank {summary['late_rank']}."
    elif len(ranks) > 1:
        yield "No single one of these ranks is regularly late."
