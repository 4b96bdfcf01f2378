"""A static order in which a sequential executor starts a program's operations and waits for them."""

from __future__ import annotations

import heapq
from enum import Enum

from hpcdist.schedule.program import Operation, OpKind


class ExecutorAction(Enum):
    """The executor's action on an operation: START or WAIT for a message or barrier, or DO local work."""

    START = "start"
    WAIT = "wait"
    DO = "do"


def in_order(operations: tuple[Operation, ...]) -> list[tuple[ExecutorAction, int]]:
    """Return a deadlock-free execution order for a sequential executor, as (action, operation index) pairs.

    Messages and barriers start as soon as their dependencies are complete, receives before sends. The executor waits
    only when the next reduction, or a message that reuses a range, requires it. No rank waits for a message that its
    peer starts only after a later step, so the programs of one schedule cannot deadlock.
    """
    missing = [len(op.after) for op in operations]
    unblocks: list[list[int]] = [[] for _ in operations]
    queues: dict[tuple[OpKind, int], list[int]] = {}
    for number, op in enumerate(operations):
        for dependency in op.after:
            unblocks[dependency].append(number)
        if op.kind.waits:
            queues.setdefault((op.kind, op.peer), []).append(number)
    heads = dict.fromkeys(queues, 0)
    position = {number: i for numbers in queues.values() for i, number in enumerate(numbers)}
    startable: list[tuple[int, int, bool, int]] = []
    started, complete = [False] * len(operations), [False] * len(operations)
    order: list[tuple[ExecutorAction, int]] = []

    def offer(number: int) -> None:
        """Mark a message as startable if its dependencies are complete and it is the next one for its peer."""
        op = operations[number]
        key = (op.kind, op.peer)
        if op.kind.waits and not missing[number] and position[number] == heads[key]:
            heapq.heappush(startable, (op.node, op.step, op.kind is OpKind.SEND, number))

    def start_all() -> None:
        while startable:
            number = heapq.heappop(startable)[-1]
            order.append((ExecutorAction.START, number))
            started[number] = True
            key = (operations[number].kind, operations[number].peer)
            heads[key] += 1
            if heads[key] < len(queues[key]):
                offer(queues[key][heads[key]])

    def finish(act: ExecutorAction, number: int) -> None:
        order.append((act, number))
        started[number] = complete[number] = True
        for waiting in unblocks[number]:
            missing[waiting] -= 1
            offer(waiting)
        start_all()

    for numbers in queues.values():
        offer(numbers[0])
    start_all()
    for number, op in enumerate(operations):
        for dependency in op.after:
            if not started[number] and not complete[dependency]:
                finish(ExecutorAction.WAIT, dependency)
        if not started[number]:
            finish(ExecutorAction.DO, number)
    for number, done in enumerate(complete):
        if not done:
            order.append((ExecutorAction.WAIT, number))
    return order
