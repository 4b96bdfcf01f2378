"""Statistics for the all-reduce tables and figures: the fastest library at each size, and time ratios.

A statistic is `WRONG` if the case that it describes gave an incorrect result in any round.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from hpcdist.bench.allreduce.ratios import Side, best, link_bytes, medians, ratio, share
from hpcdist.bench.allreduce.record import AGAIN, COMMITS, WRONG, Report, Row
from hpcdist.bench.allreduce.task import AUTO, LIBRARY, RAW, addressed
from hpcdist.bench.harness.launch import HERE
from hpcdist.bench.harness.peers import MPIS, NAMES, NEW, OLD, OPEN_MPI
from hpcdist.cluster.plan import parse_rate
from hpcdist.util.sampling import Spread

SLOWER = 1.05  # a new/old time ratio is a regression if its lower confidence bound exceeds this


@dataclass(frozen=True)
class Point:
    """All result rows for one benchmark, place, rank count and buffer size."""

    rows: tuple[Row, ...]

    @property
    def nbytes(self) -> int:
        """Buffer size in bytes."""
        return self.rows[0].nbytes

    @property
    def rounds(self) -> int:
        """Number of rounds that produced at least one row."""
        return len({row.round for row in self.rows})

    def wrong(self, case: str, peer: str = "") -> bool:
        """Return whether `case` gave an incorrect result in any round, optionally only in the jobs of `peer`."""
        return any(row.wrong.get(case) for row in self.rows if peer in ("", row.peer))

    @cached_property
    def rival(self) -> Side | None:
        """The library whose own all-reduce was fastest, or None if none was measured."""
        return best(self.rows, LIBRARY)

    def home(self, case: str) -> Side | None:
        """Return the MPI library on which the hpcdist case `case` was fastest."""
        return best(self.rows, case)

    def beside_best(self, case: str) -> Spread | None:
        """Return the time of `case` on its fastest MPI library, divided by the fastest library's time."""
        if self.wrong(case):
            return WRONG
        ours = self.home(case)
        return ratio(self.rows, ours, self.rival) if ours and self.rival else None

    def at_address(self, name: str) -> Spread | None:
        """Return hpcdist's time over the fastest library's at buffer offset `name`, with confidence bounds.

        Both times come from the jobs of that library.
        """
        case, library = (addressed(each, name) for each in (AUTO, LIBRARY))
        if self.wrong(case):
            return WRONG
        rival = best(self.rows, library)
        return ratio(self.rows, Side(rival.peer, case), rival, Spread.bounded) if rival else None

    def worst_over_best(self, cases: Sequence[str]) -> Spread | None:
        """Return the slowest time among `cases` over the fastest, on the MPI library with the fastest time."""
        if any(self.wrong(case) for case in cases):
            return WRONG
        times = medians(self.rows, cases)
        if not times:
            return None
        fastest = min(times, key=times.__getitem__)
        slowest = max((side for side in times if side.peer == fastest.peer), key=times.__getitem__)
        return ratio(self.rows, slowest, fastest, Spread.bounded)

    def new_over_old(self, case: str) -> Spread | None:
        """Return the new commit's time over the old commit's, with confidence bounds of the median."""
        if self.wrong(case):
            return WRONG
        return ratio(self.rows, Side(NEW, case), Side(OLD, case), Spread.bounded)

    @property
    def slower(self) -> list[str]:
        """The cases whose new/old time ratio has a lower confidence bound above `SLOWER`."""
        found = {case: self.new_over_old(case) for case in self.rows[0].us}
        return [case for case, spread in found.items() if spread and spread.low > SLOWER]

    def within(self, peer: str, case: str, other: str) -> Spread | None:
        """Return the time of `case` divided by the time of `other`, both in the jobs of library `peer`."""
        if self.wrong(case, peer) or self.wrong(other, peer):
            return WRONG
        return ratio(self.rows, Side(peer, case), Side(peer, other))

    def at_home(self, case: str, other: str) -> Spread | None:
        """Return the time of `case` divided by the time of `other`, on the MPI library where `case` is fastest."""
        if self.wrong(case):
            return WRONG
        home = self.home(case)
        return self.within(home.peer, case, other) if home else None

    def us(self, side: Side) -> Spread | None:
        """Return the median and range, over rounds, of the microseconds per call of `side`."""
        if self.wrong(side.case, side.peer):
            return WRONG
        values = [row.us[side.case] for row in self.rows if row.peer == side.peer and side.case in row.us]
        return Spread.of(values) if values else None

    def share(self, side: Side) -> Spread | None:
        """Return the link utilization of `side` over rounds, as a fraction. Only valid on virtual hosts."""
        if self.wrong(side.case, side.peer):
            return WRONG
        rate = parse_rate(self.rows[0].place.partition(",")[0])
        values = [
            share(row.ranks, row.nbytes, row.us[side.case] * 1e-6, rate)
            for row in self.rows
            if row.peer == side.peer and side.case in row.us
        ]
        return Spread.of(values) if values else None

    def share_at_home(self, case: str) -> Spread | None:
        """Return the link utilization of the hpcdist case `case` on the MPI library where it is fastest."""
        if self.wrong(case):
            return WRONG
        home = self.home(case)
        return self.share(home) if home else None

    def cores(self, side: Side | None) -> float | None:
        """Return the fraction of all cores that was busy during the samples of `side`, as the median over rounds."""
        if side is None:
            return None
        values = [row.cores[side.case] for row in self.rows if row.peer == side.peer and side.case in row.cores]
        return Spread.of(values).median if values else None

    def refill(self, side: Side | None) -> float | None:
        """Return the median token-bucket refill before a sample, as a fraction of the bytes a link must carry."""
        if side is None:
            return None
        values = [row.refill[side.case] for row in self.rows if row.peer == side.peer and side.case in row.refill]
        return Spread.of(values).median / link_bytes(self.rows[0].ranks, self.nbytes) if values else None

    def over_predicted(self, peer: str, case: str) -> Spread | None:
        """Return measured over predicted time of `case`; None if it was incorrect or has no prediction."""
        if self.wrong(case, peer):
            return None
        rows = (row for row in self.rows if row.peer == peer and case in row.us and row.predicted.get(case))
        values = [row.us[case] / row.predicted[case] for row in rows]
        return Spread.of(values) if values else None

    def chosen(self, peer: str) -> str:
        """Return the algorithm that "auto" chose in the jobs of library `peer`, or "-"."""
        return next((row.chosen for row in self.rows if row.peer == peer and row.chosen), "-")


@dataclass(frozen=True)
class Group:
    """All points for one benchmark, place and rank count, sorted by buffer size."""

    part: str
    place: str
    ranks: int
    points: tuple[Point, ...]

    @property
    def libraries(self) -> list[str]:
        """The libraries that have results, in the order of `peers.NAMES`."""
        found = {row.peer for point in self.points for row in point.rows}
        return [name for name in NAMES if name in found]

    @property
    def mpis(self) -> list[str]:
        """The MPI libraries that have results; hpcdist ran on each of them."""
        return [name for name in self.libraries if name in MPIS]

    @property
    def name(self) -> str:
        """The stem of the group's figure file, such as "node-2" or "network-200mbit-5"."""
        place = [] if self.place == HERE else self.place.replace(",", "").split()
        return "-".join([self.part, *place, str(self.ranks)])


def groups(rows: Sequence[Row], part: str) -> Iterator[Group]:
    """Yield the groups of the benchmark `part`, in the order in which they were measured."""
    own = [row for row in rows if row.part == part]
    for place, ranks in dict.fromkeys((row.place, row.ranks) for row in own):
        matching = [row for row in own if (row.place, row.ranks) == (place, ranks)]
        sizes = sorted({row.nbytes for row in matching})
        points = (Point(tuple(row for row in matching if row.nbytes == nbytes)) for nbytes in sizes)
        yield Group(part, place, ranks, tuple(points))


def slower(report: Report) -> bool:
    """Return whether the new commit is slower at any size. A repeated measurement overrides the first one."""
    every = [(group, p) for part in (COMMITS, AGAIN) for group in groups(report.rows, part) for p in group.points]
    return any({(group.place, group.ranks, p.nbytes): p.slower for group, p in every}.values())


LIMIT = Side(OPEN_MPI, RAW)
