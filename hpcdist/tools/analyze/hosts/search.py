"""Choose the pairs of hosts to test in each round. No host is in two pairs, so the tests of a round run concurrently.

Round 1 pairs neighbours, which share a switch. Round 2 pairs the two halves of the hosts, which loads the uplinks.
Later rounds follow up on the bad results.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise

from hpcdist.tools.analyze.hosts.diagnosis import HOST, LINK, UPLINK, Diagnosis, Racks, diagnose
from hpcdist.tools.analyze.hosts.results import WRONG, Result

ROUNDS = 6
MIN_HOSTS = 3  # of two hosts, either could be the slow one
EVIDENCE = 3  # bad tests before a host is left alone; a healthy host can be unlucky twice

Pair = tuple[str, str]


def next_round(hosts: Sequence[str], results: Sequence[Result], racks: Racks = ()) -> list[Pair]:
    """Return the pairs to test next, each in the order of `hosts`. The list is empty if the search is complete.

    Args:
        hosts: All hosts, with those of a rack next to each other if possible.
        results: The results of all earlier rounds.
        racks: The hosts of each rack, if known.
    """
    done, half = max((result.round for result in results), default=0), (len(hosts) + 1) // 2
    if done == 0:
        inside = [pair for rack in racks for pair in zip(rack[::2], rack[1::2], strict=False)]
        return inside or [*zip(hosts[::2], hosts[1::2], strict=False)]
    if done == 1:
        return [*zip(hosts, hosts[half:], strict=False)]
    if all(result.share is None for result in results) and len(hosts) > 4:
        return []  # the command does not work anywhere
    diagnosis = diagnose(hosts, results, racks)
    plan = _Round(diagnosis, results, racks)
    if done == 2 and len(hosts) <= 4:  # two slow hosts of four can slow down every test so far
        plan.match(hosts, lambda a, b: None if plan.tested[a, b] else 0)
    if not racks:
        plan.pair_accused()
    plan.test_suspects()
    doubts = [*diagnosis.unconfirmed, *(fault for fault in diagnosis.faults if fault.part != HOST)]
    if racks or len({test.hosts for fault in doubts for test in fault.tests}) < 2 or not plan.join_groups():
        plan.confirm()
    return plan.pairs


class _Round:
    """The pairs of the next round, while they are being chosen."""

    def __init__(self, diagnosis: Diagnosis, results: Sequence[Result], racks: Racks) -> None:
        self.diagnosis, self.has_racks = diagnosis, bool(racks)
        self.position = {host: number for number, host in enumerate(diagnosis.hosts)}
        self.group = {host: number for number, group in enumerate(racks or diagnosis.groups) for host in group}
        self.free = dict.fromkeys(diagnosis.hosts)
        self.is_third = max((result.round for result in results), default=0) == 2
        self.pairs: list[Pair] = []
        both_ways = [(a, b) for result in results for a in result.hosts for b in result.hosts if a != b]
        self.tested = Counter(both_ways)
        self.tested_with_group = Counter((a, self.group.get(b)) for a, b in both_ways)
        self.tested_groups = Counter((self.group.get(a), self.group.get(b)) for a, b in both_ways)

    def add(self, a: str, b: str) -> None:
        """Test `a` with `b`, unless one of them is busy."""
        if a in self.free and b in self.free:
            del self.free[a], self.free[b]
            self.pairs.append((a, b) if self.position[a] < self.position[b] else (b, a))

    def match(self, hosts: Iterable[str], cost: Callable[[str, str], int | tuple[int, ...] | None]) -> None:
        """Give each of `hosts` the free partner of the lowest cost, and then the nearest. None rules a partner out."""
        for a in hosts:
            costs = ((cost(a, b), b) for b in self.free if a != b) if a in self.free else ()
            options = [(each, abs(self.position[a] - self.position[b]), b) for each, b in costs if each is not None]
            if options:
                self.add(a, min(options)[-1])

    def pair_accused(self) -> None:
        """Test the accused hosts once with each other: they may be healthy, and share a rack with a bad uplink."""
        faults = self.diagnosis.faults
        accused = dict.fromkeys(fault.hosts[0] for fault in faults if fault.part == HOST and fault.symptom != WRONG)
        new = [a for a in accused if not any(self.tested[a, b] for b in accused)]
        self.match(new, lambda _, b: 0 if b in accused else None)

    def test_suspects(self) -> None:
        """Pair each host that is neither cleared nor well convicted with a new, cleared partner."""
        diagnosis, faulty = self.diagnosis, set(self.diagnosis.faulty)
        uplinks = [fault for fault in (*diagnosis.faults, *diagnosis.unconfirmed) if fault.part == UPLINK]
        behind = {host for fault in uplinks for host in fault.hosts}
        # Any group could be the host's own rack, and tests with the others prove nothing.
        sides = set() if self.has_racks else {self.group[host] for host in behind}
        evidence = {fault.hosts[0]: len(fault.tests) for fault in diagnosis.faults if fault.part == HOST}
        weak = [
            host
            for host, tests in evidence.items()
            if tests < EVIDENCE or any(self.tested_with_group[host, side] < 2 for side in sides)
        ]

        def cost(a: str, b: str) -> tuple[int, ...] | None:
            if b in faulty:
                return None
            if self.has_racks:  # avoid the uplinks
                detour = int(self.group[a] != self.group[b])
            else:  # look for the suspect's own group
                detour = self.tested_with_group[a, self.group[b]] if b in behind else EVIDENCE
            return self.tested[a, b], b not in diagnosis.cleared, detour

        self.match([*diagnosis.undecided, *weak], cost)

    def join_groups(self) -> bool:
        """Pair neighbours, and then discovered groups, that were never tested together. Return whether any were."""
        before, cleared = len(self.pairs), self.diagnosis.cleared

        def cost(a: str, b: str) -> int | None:
            groups = self.group[a], self.group.get(b)
            return 0 if b in cleared and groups[0] != groups[1] and not self.tested_groups[groups] else None

        hosts = self.diagnosis.hosts
        for a, b in pairwise(hosts):
            if self.is_third and cleared.issuperset((a, b)) and not self.tested[a, b]:
                self.add(a, b)
        self.match([host for host in hosts if host in cleared], cost)
        return len(self.pairs) > before

    def confirm(self) -> None:
        """Repeat the links that were bad once, and load the doubtful uplinks again with other pairs."""
        diagnosis = self.diagnosis
        for fault in diagnosis.unconfirmed:
            if fault.part == LINK:
                self.add(*fault.hosts)

        def cost(a: str, b: str) -> tuple[int, ...] | None:
            if b not in diagnosis.cleared or self.group[a] == self.group[b]:
                return None
            return self.tested_groups[self.group[a], self.group[b]], self.tested[a, b]

        if any(fault.part == UPLINK for fault in diagnosis.unconfirmed):
            cleared = [host for host in diagnosis.hosts if host in diagnosis.cleared]
            self.match(cleared, cost)
            if not self.has_racks:  # under load, the remaining hosts show whether they are in one group
                self.match(cleared, lambda _, b: 0 if b in diagnosis.cleared else None)
