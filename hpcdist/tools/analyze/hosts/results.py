"""Turn benchmark tables into results that can be compared between hosts, without a model of the machine."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import median

from hpcdist.sweep.deviation import SLOWER
from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze.logs.curve import BUCKETS, Curve
from hpcdist.util.sizes import format_bytes

WRONG, HUNG, FAILED = "wrong", "hung", "failed"
PROBLEMS = WRONG, HUNG, FAILED  # the most specific first


@dataclass(frozen=True)
class Run:
    """One execution of a benchmark on some hosts.

    Attributes:
        hosts: The hosts that took part.
        curves: The tables that it printed.
        problem: One of `PROBLEMS` if the launcher saw one. Problems in the tables need not be repeated here.
        round: The round of a search, counted from 1. Runs of one round are concurrent. 0 if unknown.
        source: Where its output is.
    """

    hosts: tuple[str, ...]
    curves: Sequence[Curve] = ()
    problem: str = ""
    round: int = 0
    source: str = ""


@dataclass(frozen=True)
class Result:
    """The outcome of a `Run`. `share` is the lowest rate of its tables, as a fraction of the healthy rate."""

    hosts: tuple[str, ...]
    share: float | None
    problem: str = ""
    round: int = 0
    source: str = ""

    @property
    def is_bad(self) -> bool:
        """Whether the test was slow or had a problem."""
        return bool(self.problem) or (self.share is not None and self.share < SLOWER)


@dataclass(frozen=True)
class Baseline:
    """The healthy time of one kind of test, at the size at which its `runs` runs are compared."""

    title: str
    seconds: float
    busbw: float | None
    runs: int


def kind(curve: Curve) -> tuple[object, ...]:
    """Return a key that is equal for tables whose times can be compared."""
    return curve.tool, curve.collective, curve.variant, curve.ranks, curve.hosts, curve.groups, curve.device


def runs_of(tables: Iterable[tuple[str, Curve]]) -> list[Run]:
    """Group (source, table) by hosts. Different benchmarks on the same hosts are one run; repetitions are several."""
    seen: Counter[object] = Counter()
    runs: dict[tuple[tuple[str, ...], int], list[tuple[str, Curve]]] = {}
    for source, curve in tables:
        hosts = tuple(sorted(curve.host_names))
        key = hosts, kind(curve) if curve.points else curve.collective
        runs.setdefault((hosts, seen[key]), []).append((source, curve))
        seen[key] += 1
    return [
        Run(hosts, [curve for _, curve in parts], source=max(parts, key=lambda part: bool(_problem(part[1])))[0])
        for (hosts, _), parts in runs.items()
    ]


def compared(runs: Sequence[Run]) -> tuple[list[Result], list[Baseline]]:
    """Return the results of the runs that had a problem or can be compared with a run on other hosts."""
    shares: dict[int, float] = {}
    baselines = []
    failed = {run.hosts for run in runs if run.problem or any(map(_problem, run.curves))}
    tables = [(at, curve) for at, run in enumerate(runs) for curve in run.curves if curve.points]
    for same in grouped(tables, lambda table: (kind(table[1]), len(runs[table[0]].hosts))).values():
        size = _common_size([curve for _, curve in same])
        timed = [(at, curve, point) for at, curve in same for point in curve.points if point.size == size]
        rates = [(runs[at].hosts, 1 / point.seconds) for at, _, point in timed]
        peers = {hosts for hosts, _ in rates} | {hosts for hosts in failed if len(hosts) == len(rates[0][0])}
        if len(peers) < 2 and not runs[0].round:  # a search adds the other hosts in its next round
            continue
        healthy = 1 / healthy_rate(rates)
        for at, _, point in timed:
            shares[at] = min(shares.get(at, float("inf")), healthy / point.seconds)
        _, curve, point = timed[0]
        title = f"{curve.title}, {format_bytes(size)}" if size else curve.variant
        baselines.append(Baseline(title, healthy, curve.busbw(curve.nbytes(point), healthy), len(timed)))
    return [*_results(runs, shares)], baselines


def slow_times(runs: Sequence[Run]) -> Iterator[tuple[Run, str]]:
    """Yield each slow time, also those that `compared` omits: of smaller sizes, in place and of single cycles."""
    timed = [
        ((kind(curve), curve.nbytes(point), how), run, 1 / seconds)
        for run in runs
        for curve in run.curves
        for point in curve.points
        for how, seconds in curve.times(point).items()
        if curve.nbytes(point) >= BUCKETS or point == curve.points[-1]
    ]
    for (_, nbytes, how), same in grouped(timed, lambda each: each[0]).items():
        healthy = healthy_rate([(run.hosts, rate) for _, run, rate in same])
        for _, run, rate in same:
            if rate < SLOWER * healthy:
                yield run, f"{rate / healthy:.0%} of the healthy rate at {format_bytes(nbytes)}{how}"


def healthy_rate(rates: Sequence[tuple[Sequence[str], float]]) -> float:
    """Return the typical rate of the tests that are not slow, given the (hosts, rate) of all tests.

    The median of all tests would not do, because most pairs of hosts cross a slow uplink. The best test of most hosts
    is a healthy one, so the upper quartile of those sets the level.
    """
    best: dict[str, float] = {}
    for hosts, rate in rates:
        best |= {host: max(rate, best.get(host, 0.0)) for host in hosts}
    level = sorted(best.values())[(3 * len(best) - 1) // 4]
    return median(rate for _, rate in rates if rate >= SLOWER * level)


def _common_size(curves: Sequence[Curve]) -> int:
    """Return the largest size that most of the tables have."""
    counts = Counter(point.size for curve in curves for point in curve.points)
    return max(counts, key=lambda size: (min(counts[size], len(curves) // 2 + 1), size))


def _problem(curve: Curve) -> str:
    return WRONG if curve.wrong else FAILED if curve.problems else ""


def _results(runs: Sequence[Run], shares: dict[int, float]) -> Iterator[Result]:
    for at, run in enumerate(runs):
        problems = {run.problem, *map(_problem, run.curves)}
        result = Result(run.hosts, shares.get(at), "", run.round, run.source)
        if problem := next((each for each in PROBLEMS if each in problems), ""):
            yield replace(result, share=None, problem=problem)
        elif result.share is not None:
            yield result
