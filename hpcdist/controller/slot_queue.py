"""Flow control between the gang scheduler and the hosts: grant slots as islands become ready, and send RUN messages.

On an uncontended island, a run gets all its slots in one message per host. If clients compete, or the island's
look-ahead window is full, the run gets its slots incrementally.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Container

from hpcdist.controller.messages import HEAD, Links, MessageKind, words
from hpcdist.controller.resources import Resources
from hpcdist.controller.runs import Run, StoredArray
from hpcdist.controller.scheduler import Account, GangScheduler, Job, Slots

LONGEST = 64  # maximum bytes of a RUN message, unless the run's arguments come from many different runs
SHORTEST = 2**-13  # minimum seconds charged per function; a power of two, so that sums are exact and ties stay ties


class SlotQueue:
    """Queue of the runs that wait for slots, with the slot progress of every island.

    Args:
        links: Connections to the hosts.
        resources: The islands and their ranks.
        scheduler: Chooses the run that gets the next slot.
        ahead: Maximum number of granted but unfinished slots per island.

    Attributes:
        waiting: For each client, the number of its runs that wait for slots.
        passed: For each rank, the slot that it has reached.
        over: For each rank, the slot up to which its runs are complete, including their transfers.
        unneeded: Arrays that clients have dropped. Finalizers may append to it at any time, from any thread.
    """

    def __init__(self, links: Links, resources: Resources, scheduler: GangScheduler, ahead: int) -> None:
        self.links, self.resources, self.scheduler, self.ahead = links, resources, scheduler, ahead
        self.waiting: Counter[Account] = Counter()
        self.passed: Counter[int] = Counter()
        self.over: Counter[int] = Counter()
        self.unneeded: deque[StoredArray] = deque()
        self._jobs: dict[Job, Run] = {}
        self._slots: Counter[int] = Counter()  # by island: number of slots granted
        self._given: Counter[int] = Counter()  # by rank: slot after the last one granted
        self._drops: dict[int, list[int]] = defaultdict(list)  # by rank: IDs of the arrays that it may free

    def line_up(self, run: Run) -> None:
        """Submit a run to the scheduler, where it waits for slots."""
        assert run.program
        assert run.account
        each = max(SHORTEST, run.program.seconds)
        seconds = {island: [each] * max(1, len(nodes)) for island, nodes in run.program.nodes.items()}
        self._jobs[self.scheduler.submit(run.account, seconds)] = run
        self.waiting[run.account] += 1

    def withdraw(self, runs: Container[int]) -> None:
        """Remove the runs with the given numbers from the scheduler."""
        for job in [job for job, run in self._jobs.items() if run.number in runs]:
            self.scheduler.forget(job)
            self._end_waiting(job)

    def _end_waiting(self, job: Job) -> None:
        del self._jobs[job]
        self.waiting[job.account] -= 1

    def give(self) -> None:
        """Grant slots to waiting runs until each island's look-ahead window is full or no run is eligible."""
        for island in range(len(self.resources.islands)):
            while self._jobs and (room := self.ahead - self._slots[island] + self._passed_by_all(island)) > 0:
                slots = self.scheduler.place(island, room)
                if slots is None:
                    break
                self._send_run(island, slots)

    def are_over(self, run: Run) -> bool:
        """Return whether a run has completed on all its hosts."""
        assert run.program
        return run.placed and all(
            self.over[rank] >= run.ends[island] for island, ranks in run.program.ranks.items() for rank in ranks
        )

    def slots(self, island: int) -> tuple[int, int]:
        """Return an island's number of completed slots and number of granted slots."""
        return self._passed_by_all(island), self._slots[island]

    def _passed_by_all(self, island: int) -> int:
        """Return the number of slots that all ranks of an island have completed."""
        ranks = self.resources.islands[island]
        late = (self.passed[rank] for rank in ranks if self.passed[rank] < self._given[rank])
        return min(late, default=self._slots[island])

    def _send_run(self, island: int, slots: Slots) -> None:
        """Send a RUN message for the granted slots to the run's hosts on an island; the first lists the arguments."""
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
            self.links.send(rank, MessageKind.RUN, content + self._dropped(rank, LONGEST - len(content)))
        if ends:
            run.ends[island] = self._slots[island]
        if run.placed:
            self._end_waiting(slots.job)
            self.unneeded.extend(run.unneeded)
            run.unneeded = []
            if not self.links.may_lose:
                run.arguments = ()

    def drop(self) -> None:
        """Tell the hosts to free dropped arrays immediately, instead of with their next RUN message."""
        self._sort_unneeded()
        for rank in self._drops.keys() & {rank for ranks in self.resources.islands for rank in ranks}:
            self._dropped(rank, room=0)

    def _sort_unneeded(self) -> None:
        """Add dropped arrays to each host's list to free, deferring results of runs not yet sent to all hosts."""
        while self.unneeded:
            held = self.unneeded.popleft()
            if held.run.placed:
                for rank in held.ranks:
                    self._drops[rank].append(held.number)
            if not held.run.settled:
                held.run.unneeded.append(held)

    def _dropped(self, rank: int, room: int) -> bytes:
        """Return the encoded IDs that a host may free if they fit in `room` bytes; otherwise send them as a DROP."""
        if not (numbers := self._drops.pop(rank, [])):
            return b""
        found = words(numbers)
        if len(found) <= room:
            return found
        self.links.send(rank, MessageKind.DROP, found)
        return b""

    def describe(self) -> str:
        """Describe each busy island's slot progress and slowest ranks, for the watchdog's report."""
        at = []
        for island, ranks in enumerate(self.resources.islands):
            slot = self._passed_by_all(island)
            if slot < self._slots[island]:
                late = [rank for rank in ranks if self.passed[rank] == slot < self._given[rank]]
                at.append(f"island {island} is at slot {slot} of {self._slots[island]}, waiting for ranks {late}")
        return f"the controller is waiting for hosts: {'; '.join(at) or 'all granted slots are complete'}"
