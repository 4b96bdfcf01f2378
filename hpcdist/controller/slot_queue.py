"""What hosts are told to run: slots of their islands, given out as far as these are ready for more.

Where nobody else wants an island, a program gets all its slots there in one message to each host. Else, or if there is
enough to do for now, it gets them bit by bit.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Container

from hpcdist.controller.messages import HEAD, Kind, Links, words
from hpcdist.controller.resources import Resources
from hpcdist.controller.runs import Held, Run
from hpcdist.controller.scheduler import Account, GangScheduler, Job, Slots

LONGEST = 64  # bytes of a message, unless a run has arguments from many others
SHORTEST = 2**-13  # seconds that a function counts for shares, at least; sums of it are exact, so that ties stay ties


class SlotQueue:
    """Of all islands.

    Args:
        links: To hosts.
        resources: Which of them there are.
        scheduler: Says whose turn it is.
        ahead: How many slots an island is given before it has passed the earlier ones.

    Attributes:
        waiting: By client, its programs that wait for slots.
        passed: By rank, the slot that it has come to.
        over: By rank, the slot up to which runs are over, with all that they move.
        unneeded: Arrays that clients have forgotten, at any moment.
    """

    def __init__(self, links: Links, resources: Resources, scheduler: GangScheduler, ahead: int) -> None:
        self.links, self.resources, self.scheduler, self.ahead = links, resources, scheduler, ahead
        self.waiting: Counter[Account] = Counter()
        self.passed: Counter[int] = Counter()
        self.over: Counter[int] = Counter()
        self.unneeded: deque[Held] = deque()
        self._jobs: dict[Job, Run] = {}
        self._slots: Counter[int] = Counter()  # by island, that were given out
        self._given: Counter[int] = Counter()  # by rank, the slot after its last
        self._drops: dict[int, list[int]] = defaultdict(list)  # by rank, numbers of arrays that it may forget

    def line_up(self, run: Run) -> None:
        """Let a run wait for its slots."""
        assert run.program
        assert run.account
        each = max(SHORTEST, run.program.seconds)
        seconds = {island: [each] * max(1, len(nodes)) for island, nodes in run.program.nodes.items()}
        self._jobs[self.scheduler.submit(run.account, seconds)] = run
        self.waiting[run.account] += 1

    def withdraw(self, runs: Container[int]) -> None:
        """Let these runs wait no more, by their numbers."""
        for job in [job for job, run in self._jobs.items() if run.number in runs]:
            self.scheduler.forget(job)
            self._end_waiting(job)

    def _end_waiting(self, job: Job) -> None:
        del self._jobs[job]
        self.waiting[job.account] -= 1

    def give(self) -> None:
        """Give out slots, as far as islands are ready for more."""
        for island in range(len(self.resources.islands)):
            while self._jobs and (room := self.ahead - self._slots[island] + self._passed_by_all(island)) > 0:
                slots = self.scheduler.place(island, room)
                if slots is None:
                    break
                self._tell(island, slots)

    def are_over(self, run: Run) -> bool:
        """Whether a run is over on all its hosts."""
        assert run.program
        return run.placed and all(
            self.over[rank] >= run.ends[island] for island, ranks in run.program.ranks.items() for rank in ranks
        )

    def slots(self, island: int) -> tuple[int, int]:
        """(how many an island has passed, how many it was given)."""
        return self._passed_by_all(island), self._slots[island]

    def _passed_by_all(self, island: int) -> int:
        """The slots of an island that are over on all its ranks."""
        ranks = self.resources.islands[island]
        late = (self.passed[rank] for rank in ranks if self.passed[rank] < self._given[rank])
        return min(late, default=self._slots[island])

    def _tell(self, island: int, slots: Slots) -> None:
        """Let the hosts of an island go on with a program; at first, tell them of its arguments."""
        run = self._jobs[slots.job]
        program = run.program
        assert program
        nodes, ends = program.nodes[island], slots.stop >= len(program.nodes[island])
        stop = len(program.program.graph.nodes) if ends else nodes[slots.stop]
        self._slots[island] += slots.stop - slots.first
        content = HEAD.pack(program.number, stop, run.number, self._slots[island])
        if slots.first == 0:
            content += words(each.held.number for each in run.arguments)
        self._sort_unneeded()
        for rank in program.ranks[island]:
            self._given[rank] = self._slots[island]
            self.links.send(rank, Kind.RUN, content + self._dropped(rank, LONGEST - len(content)))
        if ends:
            run.ends[island] = self._slots[island]
        if run.placed:
            self._end_waiting(slots.job)
            self.unneeded.extend(run.unneeded)
            run.unneeded = []
            if not self.links.may_lose:
                run.arguments = ()

    def drop(self) -> None:
        """Let hosts forget arrays now, and not with their next run."""
        self._sort_unneeded()
        for rank in self._drops.keys() & {rank for ranks in self.resources.islands for rank in ranks}:
            self._dropped(rank, room=0)

    def _sort_unneeded(self) -> None:
        """Note for each host what it may forget; what it will hear of only later waits."""
        while self.unneeded:
            held = self.unneeded.popleft()
            if held.run.placed:
                for rank in held.ranks:
                    self._drops[rank].append(held.number)
            if not held.run.settled:
                held.run.unneeded.append(held)

    def _dropped(self, rank: int, room: int) -> bytes:
        """Words for the arrays that a host may forget, if there is room; else they go by themselves."""
        if not (numbers := self._drops.pop(rank, [])):
            return b""
        found = words(numbers)
        if len(found) <= room:
            return found
        self.links.send(rank, Kind.DROP, found)
        return b""

    def describe(self) -> str:
        """For the watchdog: how far islands are."""
        at = []
        for island, ranks in enumerate(self.resources.islands):
            slot = self._passed_by_all(island)
            if slot < self._slots[island]:
                late = [rank for rank in ranks if self.passed[rank] == slot < self._given[rank]]
                at.append(f"island {island} is at slot {slot} of {self._slots[island]}, where ranks {late} are late")
        return f"the controller waits for hosts: {'; '.join(at) or 'all have done what they were told'}"
