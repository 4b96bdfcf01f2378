"""Markdown tables of all-reduce results, with one row per buffer size.

A column is defined by a "cell function", which formats the results of one size as the text of a table cell.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from math import isnan

from hpcdist.tools.bench.allreduce.compare import SLOWER, Group, Point
from hpcdist.tools.bench.allreduce.ratios import TIE, Side
from hpcdist.tools.bench.allreduce.record import WRONG
from hpcdist.tools.bench.allreduce.task import AUTO, LIBRARY, addressed
from hpcdist.tools.bench.harness.page import rows
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import format_bytes

Cell = Callable[[Point], str]
Column = tuple[str, Cell]

# Targets of the alignment benchmark: at most NEAR_BEST times the fastest library (NEAR_BEST_SMALL below SMALL bytes),
# and at most APART times hpcdist's own fastest offset.
SMALL = 4096
NEAR_BEST, NEAR_BEST_SMALL, APART = 1.03, 1.2, 1.15


def table(group: Group, columns: Sequence[Column]) -> Iterator[str]:
    """Yield a Markdown table with one row per buffer size in `group`.

    Each of `columns` is a title and a function that formats the results of one size as a table cell.
    """
    lines = [[format_bytes(point.nbytes), *(cell(point) for _, cell in columns)] for point in group.points]
    yield from rows(["size", *(title for title, _ in columns)], lines)


# --- cell functions: each maps a Point to the text of one column ---


def over_own(name: str, case: str) -> Cell:
    """Return a column formatter for the time of hpcdist's variant `case` divided by that of `MPI_Allreduce`.

    Both times come from the jobs that ran on the MPI library `name`.
    """
    return lambda point: ratio(point.within(name, case, LIBRARY), None)


def chosen(name: str) -> Cell:
    """Return a column formatter for the algorithm that "auto" selected when hpcdist ran on the MPI library `name`."""
    return lambda point: point.chosen(name)


def took(name: str) -> Cell:
    """Return a column formatter for the time of library `name`'s own all-reduce, in microseconds."""
    return lambda point: number(point.us(Side(name, LIBRARY)))


def share_of(name: str) -> Cell:
    """Return a column formatter for the fraction of the link rate that library `name`'s own all-reduce achieved."""
    return lambda point: share(point.share(Side(name, LIBRARY)))


def at_address(name: str) -> Cell:
    """Return a column formatter for hpcdist's time divided by the fastest library's, at one buffer alignment.

    `name` identifies the buffer's offset within a memory page. A ratio is bold if its upper confidence bound exceeds
    1.03, or 1.2 for buffers below 4 KiB.
    """
    return lambda point: ratio(point.at_address(name), NEAR_BEST if point.nbytes >= SMALL else NEAR_BEST_SMALL, "high")


def worst_over_best(names: Sequence[str]) -> Cell:
    """Return a column formatter for hpcdist's time at its slowest buffer alignment divided by that at its fastest.

    `names` identifies the offsets within a memory page to compare.
    """
    return lambda point: ratio(point.worst_over_best([addressed(AUTO, name) for name in names]), APART)


def new_over_old(case: str) -> Cell:
    """Return a column formatter for the time of the algorithm `case` in the new commit divided by that in the old.

    A ratio is bold if it shows a regression, which means that its lower confidence bound exceeds 1.05.
    """
    return lambda point: ratio(point.new_over_old(case), SLOWER, "low")


def elements(name: str, half: str, kind: str) -> Cell:
    """Return a column formatter for the elements per second of the 16-bit dtype `half`, relative to float32.

    `name` is the MPI library that hpcdist ran on. `kind` is the array type: "ordinary" or "registered" (shared memory).
    """
    return lambda point: rate(point.within(name, f"float32, {kind}", f"{half}, {kind}"))


# --- formatting: "-" for a missing value, WRONG for an incorrect result ---


def ratio(found: Spread | None, most: float | None = TIE, judged: str = "median") -> str:
    """Format a time ratio with its range, in bold if it exceeds the limit `most` (never if that is None).

    `judged` names the statistic to compare with the limit: "median", "low" or "high".
    """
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
    """Return the name of the library on one side of a comparison, or "-" if `side` is None."""
    return side.peer if side else "-"


def number(found: Spread | None) -> str:
    """Format the median of a measurement for a table cell; "-" if it is missing, or WRONG if it failed verification."""
    if found is None or found is WRONG:
        return _placeholder(found)
    return digits(found.median)


def bold(text: str, missed: bool) -> str:
    """Return `text` in Markdown bold if `missed` is true. Reports use bold to mark a missed performance target."""
    return f"**{text}**" if missed else text


def _placeholder(found: Spread | None) -> str:
    return "-" if found is None else bold("WRONG", True)


def _spread(found: Spread, form: str) -> str:
    median, low, high = (form.format(value) for value in (found.median, found.low, found.high))
    return f"{median} ({low}-{high}, n={found.count})"
