"""Markdown tables with one row per buffer size, and the functions that format their cells."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from math import isnan

from hpcdist.bench.allreduce.compare import SLOWER, Group, Point
from hpcdist.bench.allreduce.ratios import TIE, Side
from hpcdist.bench.allreduce.record import WRONG
from hpcdist.bench.allreduce.task import AUTO, LIBRARY, addressed
from hpcdist.bench.harness.page import rows
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import format_bytes

Cell = Callable[[Point], str]
Column = tuple[str, Cell]

# Targets of the alignment benchmark: at most NEAR_BEST times the fastest library (NEAR_BEST_SMALL below SMALL bytes),
# and at most APART times hpcdist's own fastest offset.
SMALL = 4096
NEAR_BEST, NEAR_BEST_SMALL, APART = 1.03, 1.2, 1.15


def table(group: Group, columns: Sequence[Column]) -> Iterator[str]:
    """Yield a Markdown table with one row per size in `group` and the given (title, cell function) columns."""
    lines = [[format_bytes(point.nbytes), *(cell(point) for _, cell in columns)] for point in group.points]
    yield from rows(["size", *(title for title, _ in columns)], lines)


# --- cell functions: each maps a Point to the text of one column ---


def over_own(name: str, case: str) -> Cell:
    """Return a cell function for the time of `case` divided by that of the MPI library `name` that it runs on."""
    return lambda point: ratio(point.within(name, case, LIBRARY), None)


def chosen(name: str) -> Cell:
    """Return a cell function for the algorithm that "auto" chose in the jobs of library `name`."""
    return lambda point: point.chosen(name)


def took(name: str) -> Cell:
    """Return a cell function for the all-reduce time of library `name` in microseconds."""
    return lambda point: number(point.us(Side(name, LIBRARY)))


def share_of(name: str) -> Cell:
    """Return a cell function for the link utilization of library `name`."""
    return lambda point: share(point.share(Side(name, LIBRARY)))


def at_address(name: str) -> Cell:
    """Return a cell function for hpcdist's time over the fastest library's at the buffer offset `name`.

    The cell is bold if the upper confidence bound exceeds the target.
    """
    return lambda point: ratio(point.at_address(name), NEAR_BEST if point.nbytes >= SMALL else NEAR_BEST_SMALL, "high")


def worst_over_best(names: Sequence[str]) -> Cell:
    """Return a cell function for hpcdist's slowest time over its fastest among the buffer offsets `names`."""
    return lambda point: ratio(point.worst_over_best([addressed(AUTO, name) for name in names]), APART)


def new_over_old(case: str) -> Cell:
    """Return a cell function for the new commit's time over the old one's, bold if the lower bound is high."""
    return lambda point: ratio(point.new_over_old(case), SLOWER, "low")


def elements(name: str, half: str, kind: str) -> Cell:
    """Return a cell function for the elements per second of dtype `half` relative to float32, on library `name`."""
    return lambda point: rate(point.within(name, f"float32, {kind}", f"{half}, {kind}"))


# --- formatting: "-" for a missing value, WRONG for an incorrect result ---


def ratio(found: Spread | None, most: float | None = TIE, judged: str = "median") -> str:
    """Format a time ratio with its range, in bold if its attribute `judged` exceeds `most`."""
    if found is None or found is WRONG:
        return _placeholder(found)
    return bold(_spread(found, "{:.2f}"), most is not None and getattr(found, judged) > most)


def rate(found: Spread | None) -> str:
    """Format a throughput ratio with its range, in bold if the median is below 1."""
    if found is None or found is WRONG:
        return _placeholder(found)
    return bold(_spread(found, "{:.2f}"), found.median < 1)


def share(found: Spread | None) -> str:
    """Format a fraction as a percentage with its range."""
    return _placeholder(found) if found is None or found is WRONG else _spread(found, "{:.0%}")


def percent(part: float | None) -> str:
    """Format a fraction as a percentage; values above 1 become ">100%"."""
    if part is not None and isnan(part):
        return _placeholder(WRONG)
    return "-" if part is None else ">100%" if part > 1 else f"{part:.0%}"


def peer(side: Side | None) -> str:
    """Return the library name of `side`, or "-" if it is None."""
    return side.peer if side else "-"


def number(found: Spread | None) -> str:
    """Format a median, rounded to its significant digits."""
    if found is None or found is WRONG:
        return _placeholder(found)
    return digits(found.median)


def bold(words: str, missed: bool) -> str:
    """Return `words` in Markdown bold if a target was `missed`, and unchanged otherwise."""
    return f"**{words}**" if missed else words


def _placeholder(found: Spread | None) -> str:
    return "-" if found is None else bold("WRONG", True)


def _spread(found: Spread, form: str) -> str:
    median, low, high = (form.format(value) for value in (found.median, found.low, found.high))
    return f"{median} ({low}-{high}, n={found.count})"
