"""Time ratios and link utilization for the all-reduce benchmarks.

A ratio compares two timed operations ("cases"). If both ran in the same job, their times are divided sample by sample.
Otherwise they are divided round by round. Incorrect results are ignored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from hpcdist.sweep.collectives import ALLREDUCE, COLLECTIVES
from hpcdist.tools.bench.allreduce.record import Row
from hpcdist.util.sampling import Spread

TIE = 1.05  # time ratios from 1 / TIE to TIE count as a tie


def link_bytes(ranks: int, nbytes: int) -> float:
    """Return the bytes that each of p `ranks` sends in a bandwidth-optimal all-reduce: 2(p-1)/p times `nbytes`."""
    return COLLECTIVES[ALLREDUCE].carried(ranks) * nbytes


def share(ranks: int, nbytes: int, seconds: float, rate: float) -> float:
    """Return the link utilization, as a fraction of `rate` in bit/s, of an all-reduce that took `seconds`."""
    return link_bytes(ranks, nbytes) * 8 / (seconds * rate)


class Side(NamedTuple):
    """One side of a time comparison: a timed operation (`case`), and the library that its job ran with (`peer`)."""

    peer: str
    case: str


def name_of(case: str, other: str) -> str:
    """Return the key under which results store the time ratio of the operation `case` to the operation `other`."""
    return f"{case} / {other}"


def paired(times: dict[str, Sequence[float]], pairs: Iterable[tuple[str, str]]) -> dict[str, float]:
    """Return the median sample-by-sample time ratio for each pair of operation names in `pairs`.

    `times` holds the samples of each operation. A pair is omitted unless both of its operations were measured.
    """
    return {
        name_of(case, other): float(np.median(np.divide(times[case], times[other])))
        for case, other in pairs
        if case in times and other in times
    }


def counts(row: Row, case: str) -> bool:
    """Return whether the job results `row` hold a time for the operation `case`, and its output was correct."""
    return case in row.us and not row.wrong.get(case)


def medians(rows: Sequence[Row], cases: Iterable[str]) -> dict[Side, float]:
    """Return the median microseconds over rounds for each combination of a library and an operation in `cases`.

    A combination with valid results in fewer than half of the rounds is omitted, because its median is unreliable.
    """
    found: dict[Side, list[float]] = defaultdict(list)
    for case in cases:
        for row in rows:
            if counts(row, case):
                found[Side(row.peer, case)].append(row.us[case])
    rounds = len({row.round for row in rows})
    return {side: float(np.median(times)) for side, times in found.items() if 2 * len(times) >= rounds}


def best(rows: Sequence[Row], case: str) -> Side | None:
    """Return the library with which the operation `case` had the lowest median time, or None if it has no results."""
    times = medians(rows, [case])
    return min(times, key=times.__getitem__, default=None)


def ratio(
    rows: Iterable[Row], ours: Side, theirs: Side, spread: Callable[[Sequence[float]], Spread] = Spread.of
) -> Spread | None:
    """Return the time ratio ours / theirs over the rounds that measured both, or None if there are none.

    Args:
        rows: Results for one benchmark, machine or virtual cluster, rank count and buffer size.
        ours: Library and operation whose time is the numerator.
        theirs: Library and operation whose time is the denominator.
        spread: Function that summarizes the per-round ratios as a median and a range.
    """
    rounds: dict[int, dict[str, Row]] = defaultdict(dict)
    for row in rows:
        rounds[row.round][row.peer] = row
    values = [value for found in rounds.values() if (value := _in_a_round(found, ours, theirs)) is not None]
    return spread(values) if values else None


def _in_a_round(found: dict[str, Row], ours: Side, theirs: Side) -> float | None:
    if ours.peer not in found or theirs.peer not in found:
        return None
    own, other = found[ours.peer], found[theirs.peer]
    if not (counts(own, ours.case) and counts(other, theirs.case)):
        return None
    name = name_of(ours.case, theirs.case)
    if ours.peer == theirs.peer and name in own.ratios:
        return own.ratios[name]
    return own.us[ours.case] / other.us[theirs.case]
