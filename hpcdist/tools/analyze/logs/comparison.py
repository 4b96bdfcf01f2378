"""Compare the tables of two benchmark logs, for `hpcdist compare`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from statistics import geometric_mean
from typing import NamedTuple

from hpcdist.tools.analyze.logs.curve import SWEEP, Curve
from hpcdist.tools.analyze.logs.sweeps import summarized
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

NOISE = 1.1  # a log has one time per size, so smaller ratios than this count as noise
ROW = "{:>10}  {:>12}  {:>12}  {:>7}  {}"


class Change(NamedTuple):
    """The times in seconds of one size in two logs."""

    nbytes: int
    before: float
    after: float

    @property
    def verdict(self) -> str:
        """Whether the second time is "faster", "slower" or "even"."""
        return (
            "slower" if self.after > NOISE * self.before else "faster" if self.before > NOISE * self.after else "even"
        )


def changes(
    before: Sequence[Curve], after: Sequence[Curve], note: Callable[[str], object] = lambda text: None
) -> list[tuple[Curve, list[Change]]]:
    """Pair the tables of two logs that have the same collective and ranks, and return the common sizes of each pair.

    A table is paired with one of the same dtype and algorithm if there is one, and otherwise in the order of the logs.
    `note` is told what has no partner.
    """
    before, after = ([curve for curve in log if curve.points] for log in (before, after))
    both_sweeps = all(curve.tool == SWEEP for curve in (*before, *after))
    left, after = ([*before], after) if both_sweeps else (summarized(before), summarized(after))
    total = sum(len({point.size for point in curve.points}) for curve in (*left, *after))
    variants, found = {curve.variant for curve in after}, []
    for new in after:
        similar = [old for old in left if _comparable(old, new)]
        same = [old for old in similar if old.variant == new.variant]
        others = [] if both_sweeps else [old for old in similar if old.variant not in variants]
        if not (candidates := same or others):
            continue
        old = candidates[0]
        left = [each for each in left if each is not old]
        old.ranks = new.ranks = old.ranks or new.ranks
        times = {old.nbytes(point): point.seconds for point in old.points}
        sizes = [(new.nbytes(point), point.seconds) for point in new.points]
        if common := [Change(nbytes, times[nbytes], seconds) for nbytes, seconds in sizes if nbytes in times]:
            found.append((new, common))
    if found and (alone := total - 2 * sum(len({each.nbytes for each in common}) for _, common in found)):
        note(f"{alone} cases appear in only one of the two logs")
    return found


def _comparable(one: Curve, other: Curve) -> bool:
    return one.collective == other.collective and (one.ranks == other.ranks or not (one.ranks and other.ranks))


def text(curve: Curve, found: Sequence[Change]) -> Iterator[str]:
    """Yield a summary of one pair of tables, and a line per size that differs."""
    verdicts = [each.verdict for each in found]
    counts = ", ".join(f"{verdicts.count(each)} {each}" for each in ("faster", "even", "slower"))
    mean = geometric_mean(each.after / each.before for each in found)
    yield f"{curve.title}: after / before = {mean:.3f} (geometric mean of {len(found)} sizes): {counts}"
    if differing := [each for each in found if each.verdict != "even"]:
        yield ROW.format("size", "before (us)", "after (us)", "ratio", "")
        for each in differing:
            us = digits(each.before * 1e6), digits(each.after * 1e6)
            yield ROW.format(format_bytes(each.nbytes), *us, f"{each.after / each.before:.2f}", each.verdict)
