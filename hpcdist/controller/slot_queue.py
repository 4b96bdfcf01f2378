"""Flow control between the gang scheduler and the hosts: release queued computations as the hosts become ready.

A slot is a position in the execution order of an island (a group of hosts). A program execution normally gets all its
slots in one message per island. It gets them incrementally if clients compete, or if the island already has the maximum
number of unfinished slots.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Container

from hpcdist.controller.fan_out import FanOut, Gang
from hpcdist.controller.messages import HEAD, MAX_RESULTS, Links, MessageKind, pack
from hpcdist.controller.resources import Resources
from hpcdist.controller.runs import Run, StoredArray
from hpcdist.controller.scheduler import Account, GangScheduler, ScheduledRun, Slots

LONGEST = 64  # maximum payload bytes of a RUN message, unless the run's arguments come from many different runs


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
        fan_out: Sends commands to the hosts, and knows their progress.
        unneeded: Arrays that clients have dropped. Finalizers may append to it at any time, from any thread.
    """

    def __init__(self, links: Links, resources: Resources, scheduler: GangScheduler, ahead: int) -> None:
        self.links, self.resources, self.scheduler, self.ahead = links, resources, scheduler, ahead
        self.waiting: Counter[Account] = Counter()
        self.fan_out = FanOut(links, resources)
        self.unneeded: deque[StoredArray] = deque()
        self._started: dict[Account, int] = {}  # by client: the highest number of a run that has a slot
        self._jobs: dict[ScheduledRun, Run] = {}
        self._slots: Counter[int] = Counter()  # by island: number of slots granted
        self._working: dict[int, set[Gang]] = defaultdict(set)  # by island: gangs that may have unfinished slots
        self._drops: dict[Gang, list[int]] = defaultdict(list)  # IDs of the arrays that each gang may free

    def line_up(self, run: Run) -> None:
        """Submit a program execution to the gang scheduler, with estimated durations for its computations."""
        assert run.program
        assert run.account
        self._jobs[self.scheduler.submit(run.account, run.program.seconds)] = run
        self.waiting[run.account] += 1

    def withdraw(self, runs: Container[int]) -> None:
        """Remove the program executions whose numbers are in `runs` from the scheduler."""
        for job in [job for job, run in self._jobs.items() if run.number in runs]:
            self.scheduler.forget(job)
            self._end_waiting(job)

    def withdraw_unstarted(self, account: Account) -> list[Run]:
        """Remove and return a client's last runs, back to the latest that has a slot. No other run needs them."""
        started = self._started.get(account, -1)
        runs = [run for job, run in self._jobs.items() if job.account is account and run.number > started]
        self.withdraw({run.number for run in runs})
        return runs

    def close(self, account: Account) -> None:
        """Forget a client that has no runs left."""
        self.scheduler.close(account)
        self.waiting.pop(account, None)
        self._started.pop(account, None)

    def forget_gangs(self, gone: set[int]) -> None:
        """Stop waiting for the gangs that have one of the failed hosts `gone`."""
        for gangs in self._working.values():
            gangs -= {gang for gang in gangs if not gang.members.isdisjoint(gone)}

    def _end_waiting(self, job: ScheduledRun) -> None:
        del self._jobs[job]
        self.waiting[job.account] -= 1

    def give(self) -> None:
        """Schedule waiting computations and send them to the hosts.

        Each island (group of hosts) gets work until it has `ahead` unfinished computations or no more are ready.
        """
        again = True
        while again:
            again = False
            for island in range(len(self.resources.islands)):
                while self._jobs and (free_slots := self.ahead - self._slots[island] + self._passed_by_all(island)) > 0:
                    slots = self.scheduler.place(island, free_slots)
                    if slots is None:
                        break
                    self._send_run(island, slots)
                    again |= slots.job.has_ticket  # this may unblock an island that was visited earlier

    def are_over(self, run: Run) -> bool:
        """Return whether a program execution has completed on all its hosts."""
        assert run.program
        return run.placed and all(gang.over >= run.ends[island] for island, gang in run.program.gangs.items())

    def slots(self, island: int) -> tuple[int, int]:
        """Return how many computations an island (a group of hosts) has completed, and how many it has been sent."""
        return self._passed_by_all(island), self._slots[island]

    def _passed_by_all(self, island: int) -> int:
        """Return the number of scheduled computations that all ranks of an island (a group of hosts) have completed."""
        late = self._working[island] = {gang for gang in self._working[island] if gang.passed < gang.given}
        return min((gang.passed for gang in late), default=self._slots[island])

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
            content += pack(each.held.number for each in run.arguments)
        self._sort_unneeded()
        gang = program.gangs[island]
        for other in [other for other in self._drops if other is not gang and gang.overlaps(other)]:
            self._dropped(other, space=0)  # the run may have been admitted into that memory
        gang.given = self._slots[island]
        self._working[island].add(gang)
        self._started[slots.job.account] = max(run.number, self._started.get(slots.job.account, -1))
        self.fan_out.send(gang, MessageKind.RUN, content + self._dropped(gang, LONGEST - len(content)))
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
        for gang in [*self._drops]:
            self._dropped(gang, space=0)

    def _sort_unneeded(self) -> None:
        """Add the arrays that clients no longer reference to each gang's list of arrays to free.

        An array is deferred if the program execution that produces it has not been sent to all its hosts yet.
        """
        while self.unneeded:
            held = self.unneeded.popleft()
            if program := held.run.program:
                gangs = [program.holder_gangs[held.number & MAX_RESULTS]] if held.run.placed else []
            else:
                gangs = self.fan_out.gangs(held.ranks)
            for gang in gangs:
                self._drops[gang].append(held.number)
            if not held.run.settled:
                held.run.unneeded.append(held)

    def _dropped(self, gang: Gang, space: int) -> bytes:
        """Return the encoded IDs of the arrays that a gang may free, to be appended to another message.

        If they need more than `space` bytes, send them in a message of their own and return empty bytes.
        """
        if not (numbers := self._drops.pop(gang, [])) or not self.resources.islands[gang.island]:  # it may be leaving
            return b""
        found = pack(numbers)
        if len(found) <= space:
            return found
        self.fan_out.send(gang, MessageKind.DROP, found)
        return b""

    def describe(self) -> str:
        """Describe the progress and slowest ranks of each busy group of hosts, for the hang watchdog's report."""
        at = []
        for island in range(len(self.resources.islands)):
            late_gangs = [gang for gang in [*self._working[island]] if gang.passed < gang.given]  # no lock is held
            slot = min((gang.passed for gang in late_gangs), default=self._slots[island])
            if slot < self._slots[island]:
                reports = (each for gang in late_gangs for each in gang.reports.items())
                late = sorted({rank for rank, (passed, _) in reports if passed == slot})
                at.append(f"island {island} is at slot {slot} of {self._slots[island]}, waiting for ranks {late}")
        return f"the controller is waiting for hosts: {'; '.join(at) or 'all granted slots are complete'}"
