"""The tables of `hpcdist bench calls`, with one row per call pattern and one column per buffer size."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from hpcdist.bench.allreduce import cells
from hpcdist.bench.allreduce.compare import Group, Point
from hpcdist.bench.allreduce.ratios import Side, ratio
from hpcdist.bench.allreduce.record import WRONG, place_label
from hpcdist.bench.allreduce.task import CALL, LIBRARY, OTHER_COLLECTIVES, addressed
from hpcdist.bench.harness import page
from hpcdist.bench.standalone.harness import ARRAYS_IN_TURN, COUNTS, PATTERNS
from hpcdist.util.sizes import format_bytes

EXPLANATION = f"""\
Cells show the time of hpcdist's blocking call divided by that of the library's, with default settings and no selection
table. Both sides use the same arrays, which are passed to mpi4py without a datatype. The all-reduce patterns are one
reused array; {ARRAYS_IN_TURN} arrays in turn (a quarter as many from 4 MiB up); a temporary, whose creation is timed
too; and {COUNTS} counts in turn, from the size shown upwards. Sizes are those of the whole array. The other collectives
work in place, except all-to-all. hpcdist runs on the library that it is compared with; for Gloo, it runs on the first
MPI library.
"""


def tables(group: Group) -> Iterator[str]:
    """Yield one table per library for one machine or virtual cluster."""
    yield from [f"## Call patterns, {group.ranks} ranks, {place_label(group.place)}", ""]
    for library in group.libraries:
        if library in group.mpis:
            yield from _table(group, library, (*PATTERNS, *OTHER_COLLECTIVES), _paired)
        elif group.mpis:
            yield from _table(group, library, PATTERNS, lambda *cell: _across_jobs(group.mpis[0], *cell))


def _table(group: Group, library: str, names: Sequence[str], cell: Callable[[Point, str, str], str]) -> Iterator[str]:
    measured = {case for point in group.points for row in point.rows for case in row.us}
    rows = [
        [name if name in OTHER_COLLECTIVES else f"allreduce, {name}", *(cell(p, library, name) for p in group.points)]
        for name in names
        if addressed(CALL, name) in measured
    ]
    yield from page.rows([f"hpcdist / {library}", *(format_bytes(point.nbytes) for point in group.points)], rows)


def _paired(point: Point, library: str, name: str) -> str:
    return cells.ratio(point.within(library, addressed(CALL, name), addressed(LIBRARY, name)))


def _across_jobs(home: str, point: Point, library: str, name: str) -> str:
    sides = Side(home, addressed(CALL, name)), Side(library, addressed(LIBRARY, name))
    return cells.ratio(WRONG if any(point.wrong(side.case, side.peer) for side in sides) else ratio(point.rows, *sides))
