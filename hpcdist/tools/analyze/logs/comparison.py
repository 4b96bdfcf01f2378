"""Compare the tables of two benchmark logs, for `hpcdist compare`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import geometric_mean
from typing import NamedTuple

from hpcdist.tools.analyze.logs.curve import IN_CYCLE, SWEEP, Curve
from hpcdist.tools.analyze.logs.sweeps import by_placement, summarized
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

NOISE = 1.1  # a log has one time per size, so smaller ratios than this count as noise
UNSTEADY = 1.5  # the same for the slowest of several cycles or runs
ROW = "{:>10}  {:>12}  {:>12}  {:>7}  {}"


class Change(NamedTuple):
    """The times in seconds of one size in two logs. `how` is their key in `Curve.times`."""

    nbytes: int
    before: float
    after: float
    how: str = ""

    @property
    def verdict(self) -> str:
        """Whether the second time is "faster", "slower" or "even"."""
        noise = UNSTEADY if self.how == IN_CYCLE else NOISE
        return (
            "slower" if self.after > noise * self.before else "faster" if self.before > noise * self.after else "even"
        )


class Pair(NamedTuple):
    """Two tables of the same test, and the changes at their common sizes."""

    old: Curve
    new: Curve
    changes: list[Change]


def paired(before: Sequence[Curve], after: Sequence[Curve]) -> tuple[list[Pair], int]:
    """Pair the tables of two logs that have the same collective and ranks, and count the cases without a partner.

    A table is paired with one of the same dtype and algorithm if there is one, and otherwise in the order of the logs.
    """
    before, after = ([curve for curve in log if curve.points] for log in (before, after))
    both_sweeps = all(curve.tool == SWEEP for curve in (*before, *after))
    before, after = ([*map(by_placement, log)] if both_sweeps else summarized(log) for log in (before, after))
    variants, pairs = {curve.variant for curve in after}, []
    used: set[int] = set()
    for new in after:
        similar = [old for old in before if _comparable(old, new)]
        same = [old for old in similar if old.variant == new.variant]
        others = [] if both_sweeps else [old for old in similar if old.variant not in variants]
        # If the later log repeats a test more often, the further runs share a partner.
        if not (candidates := [old for old in (*same, *others) if id(old) not in used] or same):
            continue
        old = candidates[0]
        used.add(id(old))
        old.ranks = new.ranks = old.ranks or new.ranks
        if changes := [*_changes(old, new)]:
            pairs.append(Pair(old, new, changes))
    common = {(id(curve), each.nbytes) for old, new, changes in pairs for curve in (old, new) for each in changes}
    return pairs, sum(len(curve.points) for curve in (*before, *after)) - len(common)


def _changes(old: Curve, new: Curve) -> Iterator[Change]:
    """Yield one change per common size: that of the first of its times that is slower, or else of its main time."""
    earlier = {old.nbytes(point): old.times(point) for point in old.points}
    for point in new.points:
        if times := earlier.get(nbytes := new.nbytes(point)):
            changes = [
                Change(nbytes, times.get(how, max(times.values()) if how == IN_CYCLE else times[""]), seconds, how)
                for how, seconds in new.times(point).items()
            ]
            yield next((each for each in changes if each.verdict == "slower"), changes[0])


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
            yield ROW.format(format_bytes(each.nbytes), *us, f"{each.after / each.before:.2f}", each.verdict + each.how)
