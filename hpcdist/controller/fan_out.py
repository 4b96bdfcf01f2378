"""Fan-out within an island: the controller sends a command once, and the hosts relay it to each other along a tree.

A gang is the set of hosts in one island that a command is for, such as those of a program. Only its own members relay,
so a host that is busy with a long function never holds up a gang that it is not in. Progress reports go up the same
tree and are combined on the way. The controller therefore hears from at most `BRANCHES + 1` hosts of any gang.

Commands for different gangs take different paths and may overtake each other. Each therefore names the commands that
overlapping gangs got since its own gang's last one, and a host holds it back until it has handled those. So every host
handles its commands in the order in which the controller sent them.

In a job that survives rank failures, a relay could die with commands that others need. There, nothing is relayed.
"""

from __future__ import annotations

import pickle
from array import array
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import accumulate
from struct import Struct
from typing import NamedTuple

from hpcdist.controller.messages import CONTROLLER, PASSED, Links, MessageKind
from hpcdist.controller.resources import Resources

BRANCHES = 16  # hosts to which one host relays
ENVELOPE = Struct("<II")  # bytes of the gang's name, and of the pickled list of earlier commands; then the payload
ORIGIN = Struct("<II")  # in a notice to the controller: the rank that it is from, and the bytes of the gang's name


def name_of(ranks: Iterable[int]) -> bytes:
    """Return the name of the gang of ascending `ranks`: the start and the end of each range of consecutive ranks."""
    bounds = array("I")
    for rank in ranks:
        if bounds and bounds[-1] == rank:
            bounds[-1] += 1
        else:
            bounds.extend((rank, rank + 1))
    return bounds.tobytes()


def ranks_of(name: bytes) -> list[int]:
    """Return the ranks of the gang called `name`."""
    bounds = array("I", name)
    return [rank for start, stop in zip(bounds[::2], bounds[1::2], strict=True) for rank in range(start, stop)]


def _lowest(reports: Collection[tuple[int, int]]) -> tuple[int, int]:
    return min(passed for passed, _ in reports), min(over for _, over in reports)


class Gang:
    """The controller's record of a set of hosts in one island.

    Attributes:
        given: The slot after the last one that the gang was granted.
        passed: The slot that all its hosts have reached.
        over: The slot up to which their runs are complete, including the transfers.
        reports: The (passed, over) of each host that reports to the controller, with the hosts below it.
    """

    def __init__(self, ranks: Sequence[int], island: int, relayed: bool) -> None:
        self.ranks, self.members, self.name, self.island = ranks, frozenset(ranks), name_of(ranks), island
        self.addressees = ranks[:1] if relayed else ranks
        self.reports = dict.fromkeys(ranks[: BRANCHES + 1] if relayed else ranks, (0, 0))
        self.sent = self.given = self.passed = self.over = 0
        self._overlaps: dict[Gang, bool] = {}

    def overlaps(self, other: Gang) -> bool:
        """Return whether the two gangs have a host in common."""
        if other not in self._overlaps:
            self._overlaps[other] = not self.members.isdisjoint(other.members)
        return self._overlaps[other]


class FanOut:
    """The controller's end: it sends commands to gangs and records their progress.

    Attributes:
        hosts: The ranks that are serving. No other rank is sent anything.
        survivors: The ranks of jobs that survive rank failures.
    """

    def __init__(self, links: Links, resources: Resources) -> None:
        self._links, self._resources = links, resources
        self.hosts = {rank for ranks in resources.islands for rank in ranks}
        self.survivors = {*self.hosts} if links.survives else set()
        self._gangs: dict[bytes, Gang] = {}
        self._recent: dict[int, dict[Gang, None]] = defaultdict(dict)  # by island, in the order of their last commands

    def gangs(self, ranks: Iterable[int]) -> list[Gang]:
        """Return the gangs of `ranks`, one per island. A host whose job is still attaching is a gang of its own."""
        by_island: dict[int, list[int]] = defaultdict(list)
        for rank in sorted({*ranks}):
            by_island[self._resources.island_of.get(rank, -rank)].append(rank)
        for island, members in by_island.items():
            if (name := name_of(members)) not in self._gangs:
                self._gangs[name] = Gang(members, island, relayed=members[0] not in self.survivors)
        return [self._gangs[name_of(members)] for members in by_island.values()]

    def broadcast(self, ranks: Iterable[int], kind: MessageKind, content: bytes = b"") -> None:
        """Send a command to those of `ranks` that are serving."""
        for gang in self.gangs(self.hosts.intersection(ranks)):
            self.send(gang, kind, content)

    def send(self, gang: Gang, kind: MessageKind, content: bytes) -> None:
        """Send a command to a gang without blocking."""
        recent, earlier = self._recent[gang.island], []
        for other in reversed(recent):
            if other is gang:
                break
            if gang.overlaps(other):
                earlier.append((other.name, other.sent))
        recent.pop(gang, None)
        recent[gang] = None
        gang.sent += 1
        after = pickle.dumps(earlier) if earlier else b""
        message = ENVELOPE.pack(len(gang.name), len(after)) + gang.name + after + content
        for rank in gang.addressees:
            if rank in self.hosts:
                self._links.send(rank, kind, message)

    def record(self, rank: int, content: bytes) -> None:
        """Record a progress report of the host `rank`."""
        gang = self._gangs[content[PASSED.size :]]
        gang.reports[rank] = PASSED.unpack_from(content)
        gang.passed, gang.over = _lowest(gang.reports.values())


def opened_notice(content: bytes) -> tuple[int, bytes, bytes]:
    """Return the (rank of origin, gang name, payload) of a notice from `Branch.notify`."""
    rank, length = ORIGIN.unpack_from(content)
    return rank, content[ORIGIN.size : ORIGIN.size + length], content[ORIGIN.size + length :]


class Command(NamedTuple):
    """A command that has reached a host. `after` lists the (gang name, command count) that must be handled first."""

    kind: int
    after: Sequence[tuple[bytes, int]]
    content: bytes


def opened_command(kind: int, content: bytes) -> tuple[bytes, Command]:
    """Return the gang name and the command in a message from `FanOut.send`."""
    _, name, after = accumulate((ENVELOPE.size, *ENVELOPE.unpack_from(content)))
    earlier = pickle.loads(content[name:after]) if after > name else ()
    return content[ENVELOPE.size : name], Command(kind, earlier, content[after:])


class Branch:
    """A host's place in the tree of one gang.

    Attributes:
        given: The slot after the last one that the gang was granted.
        is_member: Whether this host is in the gang at all.
        reports_directly: Whether this host reports to the controller instead of to another host.
    """

    def __init__(self, links: Links, name: bytes) -> None:
        self._links, self.name, ranks = links, name, ranks_of(name)
        self.is_member = links.rank in ranks
        place = ranks.index(links.rank) if self.is_member else 0
        self.children = [] if links.survives else ranks[place * BRANCHES + 1 : (place + 1) * BRANCHES + 1]
        self.reports_directly = links.survives or place <= BRANCHES
        self.parent = CONTROLLER if self.reports_directly else ranks[(place - 1) // BRANCHES]
        self.below = dict.fromkeys(self.children if place else (), (0, 0))  # the root's children report directly
        self.waiting: deque[Command] = deque()
        self.handled = self.given = 0
        self._reported = 0, 0

    def report(self, passed: int, over: int) -> bool:
        """Report the progress of this host and those below it, if it has changed. Return whether all is done."""
        progress = _lowest([(passed, over), (self.given, self.given), *self.below.values()])
        if progress != self._reported:
            self._reported = progress
            self._links.send(self.parent, MessageKind.DONE, PASSED.pack(*progress) + self.name)
        return progress[1] == self.given

    def notify(self, kind: MessageKind, content: object) -> None:
        """Send the controller a notice, which arrives before any later progress report that covers this host."""
        if kind == MessageKind.TOOK and not self.reports_directly:
            return  # the first hosts of a gang stand for all
        origin = ORIGIN.pack(self._links.rank, len(self.name))
        self._links.send(self.parent, kind, origin + self.name + pickle.dumps(content))


class Relay:
    """A host's end: it passes commands down and reports up, and hands the host its commands in order."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._branches: dict[bytes, Branch] = {}
        self._held: dict[Branch, None] = {}  # branches with waiting commands, as an ordered set
        self._working: dict[Branch, None] = {}  # branches with slots that are not yet reported as complete

    def branch(self, name: bytes) -> Branch:
        """Return this host's place in the gang called `name`."""
        if name not in self._branches:
            self._branches[name] = Branch(self._links, name)
        return self._branches[name]

    def receive(self, rank: int, kind: int, content: bytes) -> None:
        """Take a message from the controller or from another host, and pass it on."""
        if kind == MessageKind.DONE:
            self.branch(content[PASSED.size :]).below[rank] = PASSED.unpack_from(content)
        elif kind in (MessageKind.FAILED, MessageKind.ROWS):
            self._links.send(self.branch(opened_notice(content)[1]).parent, kind, content)
        else:
            name, command = opened_command(kind, content)
            branch = self.branch(name)
            for child in branch.children:
                self._links.send(child, kind, content)
            branch.waiting.append(command)
            self._held[branch] = None

    def commands(self) -> Iterator[tuple[Branch, Command]]:
        """Yield the commands that have arrived and are not waiting for an earlier one."""
        while branch := next((each for each in self._held if self._is_due(each.waiting[0])), None):
            command = branch.waiting.popleft()
            branch.handled += 1
            if not branch.waiting:
                del self._held[branch]
            yield branch, command

    def _is_due(self, command: Command) -> bool:
        earlier = ((self.branch(name), count) for name, count in command.after)
        return all(branch.handled >= count or not branch.is_member for branch, count in earlier)

    def grant(self, branch: Branch, slot: int) -> None:
        """Record that a gang was granted the slots before `slot`."""
        branch.given = slot
        self._working[branch] = None

    def report(self, passed: int, over: int) -> None:
        """Report this host's progress to every gang that has unfinished slots."""
        for branch in [*self._working]:
            if branch.report(passed, over):
                del self._working[branch]
