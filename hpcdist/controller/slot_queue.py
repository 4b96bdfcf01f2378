"""Flow control between the gang scheduler and the hosts: release queued computations as the hosts become ready.

A slot is a position in the execution order of an island (a group of hosts). A program execution normally gets all its
slots in one message per host. It gets them incrementally if clients compete, or if the island already has the maximum
number of unfinished slots.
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
    """Queue of the program executions (runs) that wait to be scheduled and sent to hosts.

    Each computation needs a slot: a position in the execution order of its island (group of hosts).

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
        """Submit a program execution to the gang scheduler, with estimated durations for its computations."""
        assert run.program
        assert run.account
        each = max(SHORTEST, run.program.seconds)
        seconds = {island: [each] * max(1, len(nodes)) for island, nodes in run.program.nodes.items()}
        self._jobs[self.scheduler.submit(run.account, seconds)] = run
        self.waiting[run.account] += 1

    def withdraw(self, runs: Container[int]) -> None:
        """Remove the program executions whose numbers are in `runs` from the scheduler."""
        for job in [job for job, run in self._jobs.items() if run.number in runs]:
            self.scheduler.forget(job)
            self._end_waiting(job)

    def _end_waiting(self, job: Job) -> None:
        del self._jobs[job]
        self.waiting[job.account] -= 1

    def give(self) -> None:
        """Schedule waiting computations and send them to the hosts.

        Each island (group of hosts) gets work until it has `ahead` unfinished computations or no more are ready.
        """
        for island in range(len(self.resources.islands)):
            while self._jobs and (room := self.ahead - self._slots[island] + self._passed_by_all(island)) > 0:
                slots = self.scheduler.place(island, room)
                if slots is None:
                    break
                self._send_run(island, slots)

    def are_over(self, run: Run) -> bool:
        """Return whether a program execution has completed on all its hosts."""
        assert run.program
        return run.placed and all(
            self.over[rank] >= run.ends[island] for island, ranks in run.program.ranks.items() for rank in ranks
        )

    def slots(self, island: int) -> tuple[int, int]:
        """Return how many computations an island (a group of hosts) has completed, and how many it has been sent."""
        return self._passed_by_all(island), self._slots[island]

    def _passed_by_all(self, island: int) -> int:
        """Return the number of scheduled computations that all ranks of an island (a group of hosts) have completed."""
        ranks = self.resources.islands[island]
        late = (self.passed[rank] for rank in ranks if self.passed[rank] < self._given[rank])
        return min(late, default=self._slots[island])

    def _send_run(self, island: int, slots: Slots) -> None:
        """Tell the hosts of an island (a group of hosts) to execute the newly scheduled computations in `slots`.

        The first such message for a program execution also lists the IDs of its argument arrays.
        """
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
        """Tell the hosts now to free the arrays that clients no longer reference.

        Otherwise this notice is piggybacked on the next command to execute a program.
        """
        self._sort_unneeded()
        for rank in self._drops.keys() & {rank for ranks in self.resources.islands for rank in ranks}:
            self._dropped(rank, room=0)

    def _sort_unneeded(self) -> None:
        """Add the arrays that clients no longer reference to each host's list of arrays to free.

        An array is deferred if the program execution that produces it has not been sent to all its hosts yet.
        """
        while self.unneeded:
            held = self.unneeded.popleft()
            if held.run.placed:
                for rank in held.ranks:
                    self._drops[rank].append(held.number)
            if not held.run.settled:
                held.run.unneeded.append(held)

    def _dropped(self, rank: int, room: int) -> bytes:
        """Return the encoded IDs of the arrays that host `rank` may free, to be appended to another message.

        If they need more than `room` bytes, send them in a message of their own and return empty bytes.
        """
        if not (numbers := self._drops.pop(rank, [])):
            return b""
        found = words(numbers)
        if len(found) <= room:
            return found
        self.links.send(rank, MessageKind.DROP, found)
        return b""

    def describe(self) -> str:
        """Describe the progress and slowest ranks of each busy group of hosts, for the hang watchdog's report."""
        at = []
        for island, ranks in enumerate(self.resources.islands):
            slot = self._passed_by_all(island)
            if slot < self._slots[island]:
                late = [rank for rank in ranks if self.passed[rank] == slot < self._given[rank]]
                at.append(f"island {island} is at slot {slot} of {self._slots[island]}, waiting for ranks {late}")
        return f"the controller is waiting for hosts: {'; '.join(at) or 'all granted slots are complete'}"
