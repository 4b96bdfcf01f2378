"""The tables of `hpcdist bench calls`, with one row per call pattern and one column per buffer size."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from hpcdist.tools.bench.allreduce import cells
from hpcdist.tools.bench.allreduce.cells import Cell
from hpcdist.tools.bench.allreduce.compare import Group, Point
from hpcdist.tools.bench.allreduce.ratios import TIE, Side, best, ratio
from hpcdist.tools.bench.allreduce.record import WRONG, place_label
from hpcdist.tools.bench.allreduce.task import (
    CALL,
    COLLECTIVES,
    FROM_C,
    LIBRARY,
    LOOP,
    OTHER_COLLECTIVES,
    PLAN,
    addressed,
)
from hpcdist.tools.bench.harness import page
from hpcdist.tools.bench.standalone.harness import ARRAYS_IN_TURN, COUNTS, PATTERNS
from hpcdist.util.sizes import format_bytes

# Targets, as time ratios.
OVER_C_SMALL, OVER_C, OVER_C_LARGE = 1.0, 0.8, 0.85  # below 4 KiB, up to 1 MiB, and above
ROOTED_SMALL = 1.3  # bcast and reduce up to 64 B, in which the library's sender does not wait for the receiver
PLAN_OVER_CALL = 1.0

EXPLANATION = f"""\
The tables of calls use default settings and no selection table, and both sides of a ratio use the same arrays. hpcdist
runs on the library that it is compared with; for Gloo, it runs on the first MPI library.

- "allreduce / C" is a Python loop of `hpcdist.allreduce` over a C loop of `MPI_Allreduce`. On 2 ranks, the target is
  {OVER_C_SMALL} below 4 KiB, {OVER_C} up to 1 MiB and {OVER_C_LARGE} above; on more ranks, it is {TIE}.
- "hpcdist / library" is hpcdist's blocking call over the library's, to which mpi4py passes arrays without a datatype.
  The target is {TIE}, or {ROOTED_SMALL} for `bcast` and `reduce` up to 64 B. The all-reduce patterns are one reused
  array; {ARRAYS_IN_TURN} arrays in turn (a quarter as many from 4 MiB up); a temporary, whose creation is timed too;
  and {COUNTS} counts in turn, from the size shown upwards.
- "plan / blocking call" has the target {PLAN_OVER_CALL}. Both run the same program, so a ratio is bold only if its
  whole range is above the target.
- Sizes are those of the whole array. The collectives other than all-reduce have at least one element per rank, and
  work in place, except `alltoall`, `gather` and `scatter`. The root is rank 0.
"""


def tables(group: Group) -> Iterator[str]:
    """Yield the tables for one machine or virtual cluster, leaving out what was not measured."""
    yield from [f"## Call patterns, {group.ranks} ranks, {place_label(group.place)}", ""]
    measured = {(row.peer, case) for point in group.points for row in point.rows for case in row.us}
    from_c = {library: partial(_over_c, library) for library in group.mpis if (library, FROM_C) in measured}
    fastest = {"fastest library": _over_fastest_c} if len(from_c) > 1 else {}
    yield from _table(group, "allreduce / C", {**fastest, **from_c})

    def rows(library: str, side: str, names: Sequence[str], cell: Callable[[str, str, Point], str]) -> dict[str, Cell]:
        return {
            f"allreduce, {name}" if name in PATTERNS else name: partial(cell, library, name)
            for name in names
            if (library, addressed(side, name)) in measured
        }

    for library in group.libraries if group.mpis else ():
        cell = _paired if library in group.mpis else partial(_across_jobs, group.mpis[0])
        yield from _table(group, f"hpcdist / {library}", rows(library, LIBRARY, (*PATTERNS, *OTHER_COLLECTIVES), cell))
    for library in group.mpis:
        yield from _table(group, f"plan / blocking call, on {library}", rows(library, PLAN, COLLECTIVES, _plan))


def _table(group: Group, title: str, rows: Mapping[str, Cell]) -> Iterator[str]:
    if rows:
        lines = [[name, *map(cell, group.points)] for name, cell in rows.items()]
        yield from page.rows([title, *(format_bytes(point.nbytes) for point in group.points)], lines)


def _over_c(library: str, point: Point) -> str:
    target = OVER_C_SMALL if point.nbytes < 4 << 10 else OVER_C if point.nbytes <= 1 << 20 else OVER_C_LARGE
    return cells.ratio(point.within(library, LOOP, FROM_C), target if point.rows[0].ranks == 2 else TIE)


def _over_fastest_c(point: Point) -> str:
    fastest = best(point.rows, FROM_C)
    return f"{_over_c(fastest.peer, point)}, {fastest.peer}" if fastest else "-"


def _paired(library: str, name: str, point: Point) -> str:
    target = ROOTED_SMALL if name in ("bcast", "reduce") and point.nbytes <= 64 else TIE
    return cells.ratio(point.within(library, addressed(CALL, name), addressed(LIBRARY, name)), target)


def _plan(library: str, name: str, point: Point) -> str:
    return cells.ratio(point.within(library, addressed(PLAN, name), addressed(CALL, name)), PLAN_OVER_CALL, "low")


def _across_jobs(mpi_name: str, library: str, name: str, point: Point) -> str:
    sides = Side(mpi_name, addressed(CALL, name)), Side(library, addressed(LIBRARY, name))
    return cells.ratio(WRONG if any(point.wrong(side.case, side.peer) for side in sides) else ratio(point.rows, *sides))
