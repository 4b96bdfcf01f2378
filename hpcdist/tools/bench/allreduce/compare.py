"""Statistics for the all-reduce tables and figures: the fastest library at each size, and time ratios.

A "case" is a timed operation, such as an hpcdist algorithm or a library's own all-reduce. If a case gave an incorrect
result in any round, its statistics are replaced by the sentinel `WRONG`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from hpcdist.sweep.record import grouped
from hpcdist.tools.bench.allreduce.ratios import Side, best, link_bytes, medians, ratio, share
from hpcdist.tools.bench.allreduce.record import AGAIN, COMMITS, WRONG, Report, Row
from hpcdist.tools.bench.allreduce.task import AUTO, LIBRARY, RAW, addressed
from hpcdist.tools.bench.harness.launch import HERE
from hpcdist.tools.bench.harness.peers import MPIS, NAMES, NEW, OLD, OPEN_MPI
from hpcdist.tools.cluster.plan import parse_rate
from hpcdist.util.sampling import Spread

SLOWER = 1.05  # a new/old time ratio is a regression if its lower confidence bound exceeds this


@dataclass(frozen=True)
class Point:
    """The all-reduce results of all libraries and rounds at one buffer size, which make one row of a table.

    They all come from the same benchmark, machine or virtual cluster, and rank count.
    """

    rows: tuple[Row, ...]

    @property
    def nbytes(self) -> int:
        """Buffer size in bytes."""
        return self.rows[0].nbytes

    @property
    def rounds(self) -> int:
        """Number of benchmark rounds that produced a result at this buffer size."""
        return len({row.round for row in self.rows})

    def wrong(self, case: str, peer: str = "") -> bool:
        """Return whether the timed operation `case` gave an incorrect result in any round.

        If `peer` is given, only the jobs that ran with that library are considered.
        """
        return any(row.wrong.get(case) for row in self.rows if peer in ("", row.peer))

    @cached_property
    def rival(self) -> Side | None:
        """The library whose own all-reduce was fastest, or None if none was measured."""
        return best(self.rows, LIBRARY)

    def fastest_side(self, case: str) -> Side | None:
        """Return the MPI library on top of which hpcdist's all-reduce variant `case` ran fastest, or None."""
        return best(self.rows, case)

    def over_best(self, case: str) -> Spread | None:
        """Return the time of hpcdist's variant `case` divided by that of the fastest library's own all-reduce.

        hpcdist's time is taken from the MPI library on top of which it ran fastest.
        """
        if self.wrong(case):
            return WRONG
        ours = self.fastest_side(case)
        return ratio(self.rows, ours, self.rival) if ours and self.rival else None

    def at_address(self, name: str) -> Spread | None:
        """Return hpcdist's time divided by the fastest library's at one buffer alignment, with confidence bounds.

        `name` identifies the buffer's offset within a memory page. hpcdist's time is the one measured on top of that
        fastest library.
        """
        case, library = (addressed(each, name) for each in (AUTO, LIBRARY))
        if self.wrong(case):
            return WRONG
        rival = best(self.rows, library)
        return ratio(self.rows, Side(rival.peer, case), rival, Spread.bounded) if rival else None

    def worst_over_best(self, cases: Sequence[str]) -> Spread | None:
        """Return the time of the slowest of the operations `cases` divided by that of the fastest.

        Both times come from the same MPI library: the one on which the fastest time was measured.
        """
        if any(self.wrong(case) for case in cases):
            return WRONG
        times = medians(self.rows, cases)
        if not times:
            return None
        fastest = min(times, key=times.__getitem__)
        slowest = max((side for side in times if side.peer == fastest.peer), key=times.__getitem__)
        return ratio(self.rows, slowest, fastest, Spread.bounded)

    def new_over_old(self, case: str) -> Spread | None:
        """Return the time of the algorithm `case` in the new commit divided by that in the old commit.

        The result is the median over rounds, with its confidence bounds.
        """
        if self.wrong(case):
            return WRONG
        return ratio(self.rows, Side(NEW, case), Side(OLD, case), Spread.bounded)

    @property
    def slower(self) -> list[str]:
        """The regressed algorithms: their new/old commit time ratio has a lower confidence bound above 1.05."""
        found = {case: self.new_over_old(case) for case in self.rows[0].us}
        return [case for case, spread in found.items() if spread and spread.low > SLOWER]

    def within(self, peer: str, case: str, other: str) -> Spread | None:
        """Return the time of the operation `case` divided by that of `other`, both measured with the library `peer`."""
        if self.wrong(case, peer) or self.wrong(other, peer):
            return WRONG
        return ratio(self.rows, Side(peer, case), Side(peer, other))

    def on_fastest_mpi(self, case: str, other: str) -> Spread | None:
        """Return the time of the operation `case` divided by that of the operation `other`.

        Both times come from the MPI library on top of which `case` ran fastest.
        """
        if self.wrong(case):
            return WRONG
        side = self.fastest_side(case)
        return self.within(side.peer, case, other) if side else None

    def us(self, side: Side) -> Spread | None:
        """Return microseconds per call for `side`, a (library, operation) pair, as a median and range over rounds."""
        if self.wrong(side.case, side.peer):
            return WRONG
        values = [row.us[side.case] for row in self.rows if row.peer == side.peer and side.case in row.us]
        return Spread.of(values) if values else None

    def share(self, side: Side) -> Spread | None:
        """Return the fraction of the link rate achieved by `side`, a (library, operation) pair.

        The result is a median and range over rounds. It is valid only for results from virtual hosts.
        """
        if self.wrong(side.case, side.peer):
            return WRONG
        rate = parse_rate(self.rows[0].place.partition(",")[0])
        values = [
            share(row.ranks, row.nbytes, row.us[side.case] * 1e-6, rate)
            for row in self.rows
            if row.peer == side.peer and side.case in row.us
        ]
        return Spread.of(values) if values else None

    def share_on_fastest_mpi(self, case: str) -> Spread | None:
        """Return the fraction of the link rate that hpcdist's variant `case` achieved on its fastest MPI library."""
        if self.wrong(case):
            return WRONG
        side = self.fastest_side(case)
        return self.share(side) if side else None

    def cores(self, side: Side | None) -> float | None:
        """Return the fraction of all CPU cores that was busy while `side`, a (library, operation) pair, was timed.

        The result is the median over rounds.
        """
        if side is None:
            return None
        values = [row.cores[side.case] for row in self.rows if row.peer == side.peer and side.case in row.cores]
        return Spread.of(values).median if values else None

    def refill(self, side: Side | None) -> float | None:
        """Return the fraction of a link's traffic that could bypass the rate limit while `side` was timed.

        Virtual links are limited by token buckets, which are drained before each sample but regain some bytes before it
        starts. The result is the median of those bytes, divided by the bytes that the all-reduce sends over a link.
        """
        if side is None:
            return None
        values = [row.refill[side.case] for row in self.rows if row.peer == side.peer and side.case in row.refill]
        return Spread.of(values).median / link_bytes(self.rows[0].ranks, self.nbytes) if values else None

    def over_predicted(self, peer: str, case: str) -> Spread | None:
        """Return the measured time of the algorithm `case` on the library `peer`, divided by the cost model's time.

        Returns None if the algorithm gave an incorrect result or has no prediction.
        """
        if self.wrong(case, peer):
            return None
        rows = (row for row in self.rows if row.peer == peer and case in row.us and row.predicted.get(case))
        values = [row.us[case] / row.predicted[case] for row in rows]
        return Spread.of(values) if values else None

    def chosen(self, peer: str) -> str:
        """Return the algorithm that "auto" selected when hpcdist ran on the library `peer`, or "-" if unknown."""
        return next((row.chosen for row in self.rows if row.peer == peer and row.chosen), "-")


@dataclass(frozen=True)
class Group:
    """The results of one all-reduce benchmark for one machine or virtual cluster and one rank count.

    `points` holds the results of each buffer size, in ascending order of size.
    """

    part: str
    place: str
    ranks: int
    points: tuple[Point, ...]

    @property
    def libraries(self) -> list[str]:
        """The names of the libraries that have results, in the order Open MPI, MPICH, Intel MPI, Gloo."""
        found = {row.peer for point in self.points for row in point.rows}
        return [name for name in NAMES if name in found]

    @property
    def mpis(self) -> list[str]:
        """The MPI libraries that have results; hpcdist ran on each of them."""
        return [name for name in self.libraries if name in MPIS]

    @property
    def name(self) -> str:
        """The file name stem of the figure for these results, such as "node-2" or "network-200mbit-5"."""
        place = [] if self.place == HERE else self.place.replace(",", "").split()
        return "-".join([self.part, *place, str(self.ranks)])


def groups(rows: Sequence[Row], part: str) -> Iterator[Group]:
    """Yield the results of the benchmark named `part`, grouped by machine or virtual cluster and by rank count.

    The groups come in the order in which they were measured.
    """
    own = [row for row in rows if row.part == part]
    for (place, ranks), matching in grouped(own, lambda row: (row.place, row.ranks)).items():
        by_size = grouped(matching, lambda row: row.nbytes)
        yield Group(part, place, ranks, tuple(Point(tuple(by_size[nbytes])) for nbytes in sorted(by_size)))


def slower(report: Report) -> bool:
    """Return whether `hpcdist bench commits` found the new commit slower than the old one at any buffer size.

    If a size was measured twice, only the second measurement counts.
    """
    every = [(group, p) for part in (COMMITS, AGAIN) for group in groups(report.rows, part) for p in group.points]
    return any({(group.place, group.ranks, p.nbytes): p.slower for group, p in every}.values())


LIMIT = Side(OPEN_MPI, RAW)
