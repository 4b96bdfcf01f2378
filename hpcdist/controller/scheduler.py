"""Deadlock-free gang scheduling: the order in which each island (group of hosts) executes all programs' functions.

A device executes its computations one at a time and blocks when an input is late. All devices of an island therefore
follow the same order; a position in that order is a slot. Four rules prevent circular waits between islands:

1. A computation gets its slot on all devices of its island at once, and each device executes its slots in order.
2. A client's programs, and the computations within each program, get their slots in submission order.
3. Transfers proceed concurrently with computations and occupy no slot.
4. A program that spans several islands gets a ticket with its first slot, and every island schedules such programs in
   ticket order. Each client's programs get their tickets in submission order.

These rules are sufficient because a wait cycle would have to leave an island and return to it. It can leave only along
a data dependency of a ticketed program. From there on, every slot in the chain has that ticket or a later one, or is a
later computation of the same program, so the chain never returns to its start. Programs confined to one island may be
reordered freely by the policy.

Sources: P. Barham et al., "Pathways: Asynchronous distributed dataflow for ML", MLSys 2022, section 4.4. Proportional
sharing uses stride scheduling (C. A. Waldspurger, W. E. Weihl, 1995).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hpcdist.errors import ArgumentError


class Account:
    """A client's scheduling weight and accumulated usage.

    Attributes:
        number: Sequence number of the client, starting at 0.
        weight: Relative share under the "share" policy; priority (higher runs first) under the "priority" policy.
        had: For each island, the seconds used there divided by the weight (the pass value of stride scheduling).
        cancelled: Whether the client has gone. Its remaining jobs then go first, as the hosts skip their functions.
        interrupted: Whether the client's waits and submissions raise, because its user has pressed Ctrl-C.
        unticketed: Its jobs that span several islands and have no slot yet, in submission order.
    """

    def __init__(self, number: int, weight: float) -> None:
        self.number, self.weight = number, weight
        self.had: dict[int, float] = {}
        self.cancelled = self.interrupted = False
        self.unticketed: deque[ScheduledRun] = deque()


@dataclass(eq=False)
class ScheduledRun:
    """One execution of a traced program, as seen by the gang scheduler.

    Attributes:
        number: Submission order, starting at 0.
        account: Account of the submitting client.
        seconds: For each island, the estimated duration in seconds of each computation there, in order. The caller
            may update the estimates in place while the job waits.
        placed: For each island, the number of computations that have been granted slots.
    """

    number: int
    account: Account
    seconds: Mapping[int, Sequence[float]]
    placed: dict[int, int]

    @property
    def has_ticket(self) -> bool:
        """Whether the job spans several islands (groups of hosts).

        To avoid deadlock, all islands must execute such jobs in the same order.
        """
        return len(self.seconds) > 1


class Slots(NamedTuple):
    """A scheduling decision: an island (a group of hosts) next executes a job's computations `first` to `stop - 1`."""

    job: ScheduledRun
    first: int
    stop: int


Policy = Callable[[ScheduledRun, int], tuple]  # (job, island) -> sort key; the job with the smallest key runs next
POLICIES: dict[str, Policy] = {
    "fifo": lambda job, island: (job.number,),
    "share": lambda job, island: (job.account.had[island], job.account.number),
    "priority": lambda job, island: (-job.account.weight, job.number),
}


class GangScheduler:
    """Scheduler that decides in which order each island (group of hosts) executes the computations of all clients.

    Args:
        policy: How to choose among eligible jobs: "fifo", "share" or "priority".
        tickets: Whether to schedule multi-island jobs in the same order on all islands. Turning this off can deadlock,
            and is meant only for tests.
    """

    def __init__(self, policy: str = "fifo", tickets: bool = True) -> None:
        if policy not in POLICIES:
            raise ArgumentError(f"policy must be one of {', '.join(POLICIES)}, got {policy!r}.")
        self._policy, self._keeps_tickets = POLICIES[policy], tickets
        self._accounts = self._jobs = 0
        self._queues: dict[int, dict[Account, deque[ScheduledRun]]] = defaultdict(lambda: defaultdict(deque))
        self._tickets: dict[int, deque[ScheduledRun]] = defaultdict(deque)
        self._now: dict[int, float] = defaultdict(float)  # by island: pass value of the last scheduled client

    def account(self, weight: float = 1.0) -> Account:
        """Create the record that tracks a new client's usage. `weight` is its positive share or priority."""
        if not weight > 0:
            raise ArgumentError(f"a client's weight must be greater than 0, got {weight}.")
        self._accounts += 1
        return Account(self._accounts - 1, weight)

    def submit(self, account: Account, seconds: Mapping[int, Sequence[float]]) -> ScheduledRun:
        """Queue one program execution for the client that owns `account`, and return it as a job.

        `seconds` maps each island (group of hosts) to the estimated durations of the job's computations there.
        """
        job = ScheduledRun(self._jobs, account, seconds, dict.fromkeys(seconds, 0))
        self._jobs += 1
        for island in seconds:
            queue, now = self._queues[island][account], self._now[island]
            if not queue:  # an idle client does not accumulate credit
                first = now + seconds[island][0] / account.weight
                account.had[island] = max(account.had.get(island, first), now)
            queue.append(job)
        if job.has_ticket:
            account.unticketed.append(job)
        return job

    def forget(self, job: ScheduledRun) -> None:
        """Remove a job from all queues, so that its remaining computations are never scheduled."""
        for island in job.seconds:
            for jobs in (self._queues[island][job.account], self._tickets[island], job.account.unticketed):
                if job in jobs:
                    jobs.remove(job)

    def close(self, account: Account) -> None:
        """Forget a client that has no jobs left."""
        for queues in self._queues.values():
            queues.pop(account, None)

    def place(self, island: int, most: int = 1) -> Slots | None:
        """Choose the computation that an island (a group of hosts) executes next, or return None if no job is ready.

        If only one job is ready, up to `most` of its computations are chosen at once.
        """
        heads = [queue[0] for queue in self._queues[island].values() if queue and self._may_go(queue[0], island)]
        if not heads:
            return None
        job = min(heads, key=lambda job: self._order(job, island)) if len(heads) > 1 else heads[0]
        if job.has_ticket and not any(job.placed.values()):
            job.account.unticketed.remove(job)
            for each in job.seconds:
                self._tickets[each].append(job)
        seconds, first = job.seconds[island], job.placed[island]
        stop = min(first + (most if len(heads) == 1 else 1), len(seconds))
        job.placed[island] = stop
        if not job.account.cancelled:
            self._now[island] = job.account.had[island]
            job.account.had[island] += sum(seconds[first:stop]) / job.account.weight
        if stop == len(seconds):
            self._queues[island][job.account].popleft()
            if job.has_ticket:
                self._tickets[island].remove(job)
        return Slots(job, first, stop)

    def _may_go(self, job: ScheduledRun, island: int) -> bool:
        if not (job.has_ticket and self._keeps_tickets):
            return True
        if self._tickets[island]:
            return self._tickets[island][0] is job
        return job.account.unticketed[0] is job and not self._is_far_ahead(job)

    def _is_far_ahead(self, job: ScheduledRun) -> bool:
        """Return whether one of the job's islands has a backlog of tickets for programs on the same islands.

        Otherwise the fastest island would issue tickets in order of arrival, and the slowest, where clients compete,
        would have no choice left. One ticket per island keeps a pipeline across the islands full.
        """
        islands = job.seconds.keys()
        return any(
            sum(other.seconds.keys() == islands for other in self._tickets[each]) >= len(islands) for each in islands
        )

    def _order(self, job: ScheduledRun, island: int) -> tuple:
        return not job.account.cancelled, *self._policy(job, island)
