"""Markdown tables that compare all-reduce algorithms on virtual hosts.

They show link utilization, measured and predicted times, and how close "auto" comes to the fastest algorithm.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from statistics import median

from hpcdist.tools.bench.allreduce import cells
from hpcdist.tools.bench.allreduce.cells import Cell
from hpcdist.tools.bench.allreduce.compare import LIMIT, Group, Point
from hpcdist.tools.bench.allreduce.ratios import Side, medians
from hpcdist.tools.bench.allreduce.task import AUTO, LIBRARY, RAW, case_label
from hpcdist.tools.bench.harness.peers import OPEN_MPI

CLAIMED = "binary_blocks"
CLASSICS = ("ring", "halving_doubling", "recursive_doubling")  # algorithms that binary blocks is claimed to beat
EVEN = 0.05  # relative time differences up to this are a tie

EXPLANATION = f"""\
- The library runs its default algorithm. `hpcdist sweep --library-algorithms` times its others, which may be faster.
- Link utilization is the time to send 2(p-1)/p of the buffer at the link rate, divided by the measured time.
- Predicted times come from the cost model, which the first job fits and which `auto` uses to choose an algorithm.
- {CLAIMED} is compared with the fastest classic algorithm ({", ".join(CLASSICS)})
  and with the fastest of all other hpcdist algorithms. It wins below {1 - EVEN:.2f} times that time, loses above
  {1 + EVEN:.2f} times, and is even in between.
"""


def tables(group: Group) -> Iterator[str]:
    """Yield the Markdown tables that compare the all-reduce algorithms on one virtual cluster."""
    names = cases(group)
    algorithms = [name for name in names if name not in (RAW, LIBRARY, AUTO)]
    yield from [f"Time divided by that of {OPEN_MPI}'s default all-reduce:", ""]
    yield from cells.table(group, [(name, cells.over_own(OPEN_MPI, name)) for name in algorithms])
    yield from ["Link utilization:", ""]
    yield from cells.table(group, [(case_label(name), _share(name)) for name in names])
    yield from ["Time in microseconds, followed by the ratio of measured to predicted time:", ""]
    yield from cells.table(group, [(case_label(name), _time(name)) for name in names])
    verdicts = [(f"{CLAIMED} vs {what}", cell) for what, cell in _verdicts(algorithms)] if CLAIMED in algorithms else []
    columns = [
        *verdicts,
        ("auto's choice", cells.chosen(OPEN_MPI)),
        ("auto / fastest algorithm", lambda point: over_fastest(point, algorithms)),
        (f"auto / {OPEN_MPI}", cells.over_own(OPEN_MPI, AUTO)),
        ("CPU load, raw TCP", lambda point: cells.percent(point.cores(LIMIT))),
        ("refill, raw TCP", lambda point: cells.percent(point.refill(LIMIT))),
        ("rounds", lambda point: str(point.rounds)),
    ]
    yield from cells.table(group, columns)
    errors = {name: error(group.points, [name]) for name in algorithms}
    per_algorithm = ", ".join(f"{name} {found:.0%}" for name, found in errors.items() if found is not None)
    overall = error(group.points, algorithms)
    if overall is not None:
        yield from [f"Cost model error, the median of |measured / predicted - 1|: {overall:.0%}; {per_algorithm}.", ""]


def cases(group: Group) -> list[str]:
    """Return the names of the algorithms and baselines that have results in `group`, in order of first appearance."""
    return list(dict.fromkeys(case for point in group.points for row in point.rows for case in row.us))


def _share(case: str) -> Cell:
    return lambda point: cells.percent(found.median if (found := point.share(Side(OPEN_MPI, case))) else None)


def _time(case: str) -> Cell:
    def cell(point: Point) -> str:
        ratio = point.over_predicted(OPEN_MPI, case)
        return cells.number(point.us(Side(OPEN_MPI, case))) + (f" x{ratio.median:.2f}" if ratio else "")

    return cell


def error(points: Iterable[Point], names: Sequence[str]) -> float | None:
    """Return the cost model's error: the median of |measured / predicted - 1|, or None if nothing was predicted.

    The median is over the buffer sizes in `points` and the algorithms in `names`.
    """
    found = [point.over_predicted(OPEN_MPI, name) for point in points for name in names]
    return median(abs(each.median - 1) for each in found if each) if any(found) else None


def verdict(time: float, others: Iterable[float]) -> str:
    """Return "wins", "loses" or "even" for `time` against the fastest of `others`."""
    ratio = time / min(others)
    return "wins" if ratio < 1 - EVEN else "loses" if ratio > 1 + EVEN else "even"


def _verdicts(algorithms: Sequence[str]) -> Iterator[tuple[str, Cell]]:
    """Yield table columns that say whether the binary-blocks algorithm wins, loses or ties against the others.

    It is compared with the classic algorithms (ring, halving-doubling, recursive doubling) and with all of
    `algorithms`, by measured and by predicted time.
    """
    kinds: Sequence[tuple[str, Callable[[Point], dict[str, float]]]] = (
        ("measured", measured),
        ("predicted", predicted_times),
    )
    for among, others in (("classics", CLASSICS), ("all", algorithms)):
        for kind, times in kinds:
            yield f"{among}, {kind}", partial(_claim, others, times)


def _claim(others: Sequence[str], of: Callable[[Point], dict[str, float]], point: Point) -> str:
    times = of(point)
    available = [times[name] for name in others if name in times and name != CLAIMED]
    return verdict(times[CLAIMED], available) if CLAIMED in times and available else "-"


def measured(point: Point) -> dict[str, float]:
    """Return the median microseconds of each algorithm and baseline at one buffer size, ignoring incorrect results."""
    return {side.case: us for side, us in medians(point.rows, point.rows[0].us).items()}


def predicted_times(point: Point) -> dict[str, float]:
    """Return the microseconds that the cost model predicts for each algorithm at one buffer size (median of rounds)."""
    first = point.rows[0].predicted
    return {case: median(row.predicted[case] for row in point.rows if case in row.predicted) for case in first}


def over_fastest(point: Point, algorithms: Sequence[str]) -> str:
    """Format the time of "auto" divided by that of the fastest of `algorithms`, with that algorithm's name."""
    times = measured(point)
    available = [name for name in algorithms if name in times]
    if not available or AUTO not in times:
        return "-"
    fastest = min(available, key=times.__getitem__)
    return f"{times[AUTO] / times[fastest]:.2f} ({fastest})"
