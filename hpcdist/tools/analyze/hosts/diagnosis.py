"""Explain test results by faulty hosts, rack uplinks and links, in that order.

A test is as slow as its slowest part. A good test therefore clears all of its hosts, and a bad one implicates a host
only if the other hosts in it are cleared.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze.hosts.groups import discover
from hpcdist.tools.analyze.hosts.results import FAILED, PROBLEMS, WRONG, Result

HOST, UPLINK, LINK, SLOW = "host", "uplink", "link", "slow"

Racks = Sequence[Sequence[str]]


@dataclass(frozen=True)
class Fault:
    """A faulty part, and the bad tests that show it.

    Attributes:
        part: `HOST`, `UPLINK` or `LINK`.
        sides: The host; the rack, or the two racks if the results fit the uplink of either; or each host of the link.
        tests: The bad tests.
    """

    part: str
    sides: tuple[tuple[str, ...], ...]
    tests: tuple[Result, ...]

    @property
    def hosts(self) -> list[str]:
        """The hosts of all sides."""
        return [host for side in self.sides for host in side]

    @property
    def symptom(self) -> str:
        """The most frequent of `SLOW` and `PROBLEMS` in the tests."""
        counts = Counter(test.problem or SLOW for test in self.tests)
        return max((*PROBLEMS, SLOW), key=counts.__getitem__)

    @property
    def share(self) -> float | None:
        """The median rate of the slow tests as a fraction of the healthy rate."""
        shares = [test.share for test in self.tests if test.share is not None]
        return median(shares) if shares else None

    @property
    def rounds(self) -> int:
        """The number of rounds in which the fault has shown."""
        return len({test.round for test in self.tests})


@dataclass
class Diagnosis:
    """The faults and the healthy hosts that a set of results shows.

    Attributes:
        hosts: All hosts.
        cleared: The hosts that have passed a test and are not faulty.
        groups: The cleared hosts by rack, as given or as discovered.
        faults: The faults that the results establish.
        unconfirmed: Uplinks and links of a search that were bad in only one round.
    """

    hosts: Sequence[str]
    cleared: set[str]
    groups: list[list[str]] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    unconfirmed: list[Fault] = field(default_factory=list)

    @property
    def faulty(self) -> list[str]:
        """The hosts that are at fault themselves."""
        return [fault.hosts[0] for fault in self.faults if fault.part == HOST]

    @property
    def undecided(self) -> list[str]:
        """The hosts that the results neither clear nor convict."""
        decided = self.cleared.union(self.faulty)
        return [host for host in self.hosts if host not in decided]

    @property
    def exclude(self) -> list[str]:
        """Hosts without which no fault remains: the faulty ones, and the smaller side of each uplink and link."""
        out = set(self.faulty)
        for fault in sorted((each for each in self.faults if each.part == UPLINK), key=lambda each: len(each.sides)):
            if not any(out.issuperset(side) for side in fault.sides):
                smaller = min(reversed(fault.sides), key=len)
                out.update(smaller)
        links = [fault.hosts for fault in self.faults if fault.part == LINK]
        while links := [link for link in links if out.isdisjoint(link)]:
            out.add(Counter(host for link in links for host in link).most_common(1)[0][0])
        return [host for host in self.hosts if host in out]


def diagnose(hosts: Sequence[str], results: Sequence[Result], racks: Racks = ()) -> Diagnosis:
    """Return the faults that explain `results`.

    Args:
        hosts: All hosts, with those of a rack next to each other if possible.
        results: Tests on any number of these hosts.
        racks: The hosts of each rack. Without it, groups of hosts are discovered from the tests of pairs.
    """
    shared = [result for result in results if len(result.hosts) > 1]
    faults = [*_bad_parts(HOST, (result for result in results if len(result.hosts) == 1))]
    faults += _wrong_sums(shared, {fault.hosts[0] for fault in faults})
    faulty = {fault.hosts[0] for fault in faults}
    shared = [result for result in shared if faulty.isdisjoint(result.hosts)]

    # A test inside a host says nothing about its network, unless no other test involves the host.
    networked = {host for result in shared for host in result.hosts}
    passed = (result for result in results if not result.is_bad)
    cleared = {host for each in passed for host in each.hosts if len(each.hosts) > 1 or host not in networked} - faulty
    among = [result for result in shared if cleared.issuperset(result.hosts)]
    if racks:
        groups = [members for rack in racks if (members := [host for host in rack if host in cleared])]
    else:
        groups = discover([host for host in hosts if host in cleared], [r for r in among if len(r.hosts) == 2])

    uplinks = [*_uplinks(groups, among, smallest=1 if racks else 2)]
    explained = {test for fault in uplinks for test in fault.tests}
    faults += _bad_with_others(shared, cleared, uplinks, racks)
    position = {host: number for number, host in enumerate(hosts)}
    diagnosis = Diagnosis(hosts, cleared, groups, sorted(faults, key=lambda fault: position[fault.hosts[0]]))
    for fault in (*uplinks, *_bad_parts(LINK, (result for result in among if result not in explained))):
        is_confirmed = fault.rounds > 1 or not fault.tests[0].round  # a log cannot be asked to repeat a test
        (diagnosis.faults if is_confirmed else diagnosis.unconfirmed).append(fault)
    return diagnosis


def _bad(results: Sequence[Result]) -> tuple[Result, ...]:
    """Return the bad results if they are the majority. Wrong values count even if other tests were right."""
    bad = tuple(result for result in results if result.is_bad)
    return bad if 2 * len(bad) > len(results) else tuple(result for result in bad if result.problem == WRONG)


def _bad_parts(part: str, results: Iterable[Result]) -> Iterator[Fault]:
    """Yield a fault of `part` for each set of hosts whose tests are bad: a single host, or the ends of a link."""
    for hosts, tests in grouped(results, lambda result: result.hosts).items():
        if bad := _bad(tests):
            yield Fault(part, tuple((host,) for host in hosts), bad)


def _wrong_sums(results: Sequence[Result], faulty: set[str]) -> Iterator[Fault]:
    """Yield the hosts that have wrong values with several partners. Corruption can be rare, so no test clears them."""
    wrong = [result for result in results if result.problem == WRONG and faulty.isdisjoint(result.hosts)]
    right = {host for result in results if not result.problem for host in result.hosts}
    while wrong:
        counts = Counter(host for hosts in dict.fromkeys(result.hosts for result in wrong) for host in hosts)
        host = max(counts, key=lambda each: (counts[each], each not in right))
        tests = tuple(result for result in wrong if host in result.hosts)
        partners = [set(test.hosts) - {host} for test in tests]
        if set.intersection(*partners) or sum(right >= each for each in partners) < 2:
            return
        yield Fault(HOST, ((host,),), tests)
        wrong = [result for result in wrong if host not in result.hosts]


def _bad_with_others(
    results: Sequence[Result], cleared: set[str], uplinks: Sequence[Fault], racks: Racks
) -> Iterator[Fault]:
    """Yield the hosts that have passed no test, and were bad with cleared partners in a way that no uplink explains."""
    sides = {side for fault in uplinks for side in fault.sides}
    behind = {host for side in sides for host in side}
    rack_of = {host: rack for rack in racks for host in rack}
    implicated: dict[str, list[Result]] = {}
    for result in results:
        if len(suspects := set(result.hosts) - cleared) == 1:
            implicated.setdefault(suspects.pop(), []).append(result)
    for host, tests in implicated.items():
        if racks:
            rack = set(rack_of[host])
            tests = [test for test in tests if rack.issuperset(test.hosts) or behind.isdisjoint({*rack, *test.hosts})]
        partners = {other for test in tests for other in test.hosts}
        is_bad_everywhere = bool(racks) or not any(partners.isdisjoint(side) for side in sides)
        if is_bad_everywhere and len({test.hosts for test in tests}) > 1:
            yield Fault(HOST, ((host,),), tuple(tests))


def _uplinks(groups: Racks, results: Iterable[Result], smallest: int) -> Iterator[Fault]:
    """Yield the uplinks across which most tests are bad, for the groups of at least `smallest` hosts."""
    group_of = {host: number for number, group in enumerate(groups) if len(group) >= smallest for host in group}
    launched = (result for result in results if result.problem != FAILED)  # a bad uplink makes a test slow, or hang
    inside = (result for result in launched if all(host in group_of for host in result.hosts))
    spans = grouped(inside, lambda result: tuple(sorted({group_of[host] for host in result.hosts})))
    bad = {span: tuple(test for test in tests if test.is_bad) for span, tests in spans.items() if len(span) == 2}
    slow = {span: tests for span, tests in bad.items() if 2 * len(tests) > len(spans[span])}
    # An overloaded uplink passes a lone test, so one test does not clear it.
    fast = {group for span in bad if span not in slow and len(spans[span]) > 1 for group in span}
    blamed: dict[tuple[int, ...], tuple[Result, ...]] = {}
    for span, tests in sorted(slow.items()):
        suspects = tuple(group for group in span if group not in fast) or span
        blamed[suspects] = blamed.get(suspects, ()) + tests
    for suspects in [each for each in blamed if len(each) == 2]:
        if known := [(group,) for group in suspects if (group,) in blamed]:
            blamed[known[0]] += blamed.pop(suspects)
    for suspects, tests in blamed.items():
        if len({test.hosts for test in tests}) > 1:
            yield Fault(UPLINK, tuple(tuple(groups[group]) for group in suspects), tests)
