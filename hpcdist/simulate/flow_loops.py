"""The network simulator's discrete-event engine, compiled with Numba if that is installed.

It computes when each task (a message or a computation) starts and ends, while tasks share resources (links and
processors). When a task starts or ends, rates are recomputed only for the tasks that compete with it, directly or
indirectly.
"""

from __future__ import annotations

import heapq
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.simulate.compilation import entry_point, inner
from hpcdist.simulate.flows import QUEUES, YIELDS, Resources, TaskResults, Tasks

compiled = partial(entry_point, f"void({', '.join(8 * ['float64[::1]'] + 9 * ['int64[::1]'])})")

WAITS, STARTS, WORKS, QUEUED, DONE = range(5)
SAME = 1e-12  # relative tolerance within which two times or two rates are equal
LEAST = 0.02  # minimum fill level of a token bucket to start a burst; prevents endless tiny bursts


class _Now(NamedTuple):
    """The mutable state of the simulation."""

    state: NDArray[np.int64]  # this field to `seen`: one entry per task
    left: NDArray[np.float64]
    speed: NDArray[np.float64]  # amount per second
    since: NDArray[np.float64]  # time at which `left` was last updated
    due: NDArray[np.float64]  # expected end time
    looked: NDArray[np.float64]  # time of the task's next scheduled event
    seen: NDArray[np.int64]  # last rate update that visited it
    head: NDArray[np.int64]  # this field to `mark`: one entry per resource. Head of the list of active uses
    spare: NDArray[np.float64]  # tokens in the bucket
    drawn: NDArray[np.float64]  # consumption per second
    dated: NDArray[np.float64]  # time at which `spare` was last updated
    fast: NDArray[np.int64]  # whether it is in a burst
    free_rate: NDArray[np.float64]  # rate not yet allocated
    load: NDArray[np.float64]  # total weight of the tasks whose rate is not yet fixed
    open: NDArray[np.int64]  # number of those tasks
    mark: NDArray[np.int64]  # last rate update that visited it
    before: NDArray[np.int64]  # this field to `owner`: one entry per use. Previous use in the resource's list
    behind: NDArray[np.int64]
    owner: NDArray[np.int64]  # the task that the use belongs to
    holder: NDArray[np.int64]  # per lock: the task that holds it, or -1
    latest: NDArray[np.int64]  # per lock: the last task that requested it
    successor: NDArray[np.int64]  # per task: the next task in the queue for the same lock


@inner
def _join(task: int, tasks: Tasks, now: _Now) -> None:
    """Register a task that starts its work as an active user of each resource (link or processor) that it needs."""
    for use in range(tasks.first[task], tasks.first[task + 1]):
        resource = tasks.uses[use]
        first = now.head[resource]
        now.before[use], now.behind[use] = -1, first
        if first >= 0:
            now.before[first] = use
        now.head[resource] = use


@inner
def _leave(task: int, tasks: Tasks, now: _Now) -> None:
    for use in range(tasks.first[task], tasks.first[task + 1]):
        before, behind = now.before[use], now.behind[use]
        if before >= 0:
            now.behind[before] = behind
        else:
            now.head[tasks.uses[use]] = behind
        if behind >= 0:
            now.before[behind] = before


@inner
def _connected(changed: list, turn: int, tasks: Tasks, now: _Now) -> tuple[list, list]:
    """Return the (resources, tasks) whose rates must be recomputed after the load on the `changed` resources changed.

    These are the active tasks on the changed resources, the other resources of those tasks, and so on.
    """
    component, working = [0], [0]
    component.pop()
    working.pop()
    for resource in changed:
        if now.mark[resource] != turn:
            now.mark[resource] = turn
            component.append(resource)
    at = 0
    while at < len(component):
        use = now.head[component[at]]
        while use >= 0:
            task = now.owner[use]
            if now.seen[task] != turn:
                now.seen[task] = turn
                working.append(task)
                for other in range(tasks.first[task], tasks.first[task + 1]):
                    resource = tasks.uses[other]
                    if now.mark[resource] != turn:
                        now.mark[resource] = turn
                        component.append(resource)
            use = now.behind[use]
        at += 1
    return component, working


@inner
def _open(component: list, time: float, tasks: Tasks, resources: Resources, now: _Now) -> None:
    """Prepare the resources (links and processors) in `component` for a new division of their capacity among tasks.

    Bring their token buckets up to date at `time`, and mark their whole capacity as unallocated.
    """
    for resource in component:
        if resources.saved[resource] > 0:
            more = (resources.rate[resource] - now.drawn[resource]) * (time - now.dated[resource])
            spare = min(resources.saved[resource], now.spare[resource] + more)
            # Drop tokens that would last less than the time tolerance; otherwise time would never advance.
            now.spare[resource] = spare if spare > SAME * resources.burst[resource] * time else 0.0
            if spare > LEAST * resources.saved[resource]:
                now.fast[resource] = 1
            elif now.spare[resource] == 0:
                now.fast[resource] = 0
        now.dated[resource] = time
        now.free_rate[resource] = resources.burst[resource] if now.fast[resource] else resources.rate[resource]
        now.load[resource], now.open[resource], now.drawn[resource] = 0.0, 0, 0.0
        use = now.head[resource]
        while use >= 0:
            now.load[resource] += tasks.weights[use]
            now.open[resource] += 1
            use = now.behind[use]


@inner
def _share(component: list, turn: int, tasks: Tasks, now: _Now, speeds: NDArray, limit: NDArray) -> None:
    """Divide the capacity of the resources in `component` max-min fairly among the tasks that use them.

    All task rates rise together, and each stops rising when one of the task's resources is saturated. Each task's rate
    is written to `speeds`, and its bottleneck resource to `limit`.
    """
    filling = component.copy()
    while len(filling):
        least = np.inf
        kept = 0
        for resource in filling:  # drop the resources whose tasks all have a fixed rate
            if now.open[resource]:
                filling[kept] = resource
                kept += 1
                least = min(least, now.free_rate[resource] / now.load[resource])
        while len(filling) > kept:
            filling.pop()
        least = max(0.0, least)
        for full in filling:
            if not now.open[full] or now.free_rate[full] / now.load[full] > least * (1 + SAME):
                continue
            use = now.head[full]
            while use >= 0:
                task = now.owner[use]
                if now.seen[task] == turn:
                    now.seen[task] = -turn  # its rate is now fixed
                    speeds[task], limit[task] = least, full
                    for other in range(tasks.first[task], tasks.first[task + 1]):
                        resource, weight = tasks.uses[other], tasks.weights[other]
                        now.free_rate[resource] -= weight * least
                        now.load[resource] -= weight
                        now.open[resource] -= 1
                        now.drawn[resource] += weight * least
                use = now.behind[use]


@inner
def _end(task: int, time: float, agenda: list, tasks: Tasks, now: _Now, results: TaskResults) -> None:
    """Mark a task as finished, and schedule the tasks whose last dependency it was."""
    now.state[task], results.end[task] = DONE, time
    for place in range(tasks.first_after[task], tasks.first_after[task + 1]):
        other = tasks.after[place]
        tasks.missing[other] -= 1
        if tasks.missing[other] == 0:
            results.start[other], results.cause[other], now.state[other] = time, task, STARTS
            heapq.heappush(agenda, (time + tasks.latency[other], other))


@inner
def _queue(task: int, time: float, tasks: Tasks, resources: Resources, now: _Now, results: TaskResults) -> float:
    """Append a task (a packet) to the FIFO queue of its link, and return the time at which it has been sent.

    The link is a token bucket. Queued bytes are represented as a negative number of tokens.
    """
    resource = tasks.uses[tasks.first[task]]
    rate = resources.rate[resource]
    spare = min(resources.saved[resource], now.spare[resource] + rate * (time - now.dated[resource]))
    now.spare[resource], now.dated[resource] = spare - tasks.amount[task], time
    now.state[task], results.limit[task] = QUEUED, resource
    return time + max(0.0, -now.spare[resource]) / rate if rate > 0 else np.inf


@inner
def _yield(
    task: int, time: float, agenda: list, tasks: Tasks, resources: Resources, now: _Now, results: TaskResults
) -> None:
    """Handle a task that only waits for its resource (a processor) to be idle.

    If the resource is idle, end the task. Otherwise check again just after the current work is expected to end.
    """
    resource = results.limit[task] = tasks.uses[tasks.first[task]]
    if now.head[resource] < 0:
        _end(task, time, agenda, tasks, now, results)
    elif resources.rate[resource] > 0:
        other = now.owner[now.head[resource]]
        left = max(0.0, now.left[other] - now.speed[other] * (time - now.since[other]))
        heapq.heappush(agenda, ((time + left / resources.rate[resource]) * (1 + 4 * SAME), task))


@inner
def _lock(task: int, time: float, agenda: list, tasks: Tasks, now: _Now, results: TaskResults) -> None:
    """Handle a task that acquires or releases a simulated lock.

    An acquiring task ends once it gets the lock, in FIFO order. A releasing task passes the lock to the next waiter.
    """
    lock = abs(tasks.lock[task])
    if tasks.lock[task] < 0:
        _end(task, time, agenda, tasks, now, results)
        holder = now.holder[lock] = now.successor[now.holder[lock]]
        if holder >= 0:
            results.start[holder], results.cause[holder] = time, task
            _end(holder, time, agenda, tasks, now, results)
    elif now.holder[lock] < 0:
        now.holder[lock] = now.latest[lock] = task
        _end(task, time, agenda, tasks, now, results)
    else:
        now.successor[now.latest[lock]] = task
        now.latest[lock] = task


@inner
def _handle_event(
    task: int, when: float, time: float, agenda: list, tasks: Tasks, now: _Now, results: TaskResults
) -> bool:
    """Start or finish a task whose event is due in the simulation, or ignore the event if it is out of date.

    Return whether the task joined or left its resources, in which case the rates on them must be recomputed.
    """
    first, last = tasks.first[task], tasks.first[task + 1]
    if now.state[task] == STARTS and tasks.amount[task] > 0 and first < last:
        now.state[task], now.since[task] = WORKS, time
        _join(task, tasks, now)
        return True
    if now.state[task] == STARTS or now.state[task] == QUEUED:
        _end(task, time, agenda, tasks, now, results)
        return False
    if now.state[task] == DONE or when != now.looked[task]:
        return False  # stale event: an earlier one replaced it
    if now.due[task] > time * (1 + SAME):  # other tasks have slowed it down since the event was scheduled
        now.looked[task] = now.due[task]
        if now.due[task] < np.inf:
            heapq.heappush(agenda, (now.due[task], task))
        return False
    _leave(task, tasks, now)
    _end(task, time, agenda, tasks, now, results)
    return True


@inner
def _set_rate(task: int, speed: float, time: float, agenda: list, now: _Now) -> None:
    """Change the rate at which a task progresses, and reschedule its completion event if it now ends earlier."""
    if abs(speed - now.speed[task]) <= SAME * speed and now.due[task] < np.inf:
        return
    now.left[task] = max(0.0, now.left[task] - now.speed[task] * (time - now.since[task]))
    now.since[task], now.speed[task] = time, speed
    now.due[task] = time + now.left[task] / speed if speed > 0 else np.inf
    if now.due[task] < now.looked[task]:
        now.looked[task] = now.due[task]
        heapq.heappush(agenda, (now.due[task], task))


@inner
def _run(tasks: Tasks, resources: Resources, now: _Now, results: TaskResults) -> None:
    """Run the simulator's main loop: process events in time order until none remain."""
    speeds, turn, changed = np.zeros(len(tasks.amount)), 0, [0]
    agenda = [(0.0, 0)]  # heap of (time, task), or (time, ~resource) for the end of a burst
    agenda.pop()
    for task in range(len(tasks.amount)):
        if tasks.missing[task] == 0:
            results.start[task], now.state[task] = 0.0, STARTS
            heapq.heappush(agenda, (tasks.latency[task], task))
    while len(agenda):
        time = agenda[0][0]
        changed.clear()
        while len(agenda) and agenda[0][0] <= time * (1 + SAME):
            when, task = heapq.heappop(agenda)
            if task < 0:
                changed.append(~task)
            elif tasks.lock[task]:
                _lock(task, time, agenda, tasks, now, results)
            elif tasks.sort[task] == YIELDS:
                _yield(task, time, agenda, tasks, resources, now, results)
            elif tasks.sort[task] == QUEUES and now.state[task] == STARTS:
                passed = _queue(task, time, tasks, resources, now, results)
                if passed < np.inf:
                    heapq.heappush(agenda, (passed, task))
            elif _handle_event(task, when, time, agenda, tasks, now, results):
                for use in range(tasks.first[task], tasks.first[task + 1]):
                    changed.append(tasks.uses[use])
        if not len(changed):
            continue
        turn += 1
        component, working = _connected(changed, turn, tasks, now)
        _open(component, time, tasks, resources, now)
        _share(component, turn, tasks, now, speeds, results.limit)
        for task in working:
            _set_rate(task, speeds[task], time, agenda, now)
        for resource in component:
            more = now.drawn[resource] - resources.rate[resource]
            if now.fast[resource] and more > 0:
                heapq.heappush(agenda, (time + now.spare[resource] / more, ~resource))


@compiled
def _simulate(
    latency: NDArray,
    amount: NDArray,
    weights: NDArray,
    rate: NDArray,
    burst: NDArray,
    saved: NDArray,
    start: NDArray,
    end: NDArray,
    first: NDArray,
    uses: NDArray,
    first_after: NDArray,
    after: NDArray,
    missing: NDArray,
    sort: NDArray,
    lock: NDArray,
    cause: NDArray,
    limit: NDArray,
) -> None:
    """Run the simulation. This is the Numba entry point, so its inputs and outputs are passed as separate arrays.

    The arguments are the fields of `Tasks`, `Resources` and `TaskResults`. The results are written to `start`, `end`,
    `cause` and `limit`. The dependency counts in `missing` are overwritten.
    """
    tasks = Tasks(latency, amount, first, uses, weights, first_after, after, missing, sort, lock)
    count, shared, owner = len(latency), len(rate), np.empty(len(uses), np.int64)
    for task in range(count):
        owner[first[task] : first[task + 1]] = task
    locks = lock.max() + 1 if count else 0
    now = _Now(
        np.full(count, WAITS),
        amount.copy(),
        np.zeros(count),
        np.zeros(count),
        np.full(count, np.inf),
        np.full(count, np.inf),
        np.zeros(count, np.int64),
        np.full(shared, -1),
        saved.copy(),
        np.zeros(shared),
        np.zeros(shared),
        np.zeros(shared, np.int64),
        np.zeros(shared),
        np.zeros(shared),
        np.zeros(shared, np.int64),
        np.zeros(shared, np.int64),
        np.full(len(uses), -1),
        np.full(len(uses), -1),
        owner,
        np.full(locks, -1),
        np.full(locks, -1),
        np.full(count, -1),
    )
    _run(tasks, Resources(rate, burst, saved), now, TaskResults(start, end, cause, limit))


def cache_folder() -> Path | None:
    """Return the directory in which the compiled simulator is cached, or None if it is not cached."""
    folder = _simulate.stats.cache_path if hasattr(_simulate, "stats") else None
    return Path(folder) if folder else None


def simulate_flows(tasks: Tasks, resources: Resources) -> TaskResults:
    """Simulate tasks (messages and computations) on shared resources, and return when each one starts and ends.

    A task in a dependency cycle, or on a resource whose rate is zero, never ends. Its end time is NaN.
    """
    count = len(tasks.latency)
    results = TaskResults(np.full(count, np.nan), np.full(count, np.nan), np.full(count, -1), np.full(count, -1))
    floats = tasks.latency, tasks.amount, tasks.weights, *resources, results.start, results.end
    order = tasks.first, tasks.uses, tasks.first_after, tasks.after, tasks.missing.copy(), tasks.sort, tasks.lock
    _simulate(*floats, *order, results.cause, results.limit)
    return results
