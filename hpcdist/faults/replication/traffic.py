"""Model the traffic of a replicated all-reduce as a schedule, for byte counts and the cost model."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from hpcdist.schedule.algebra import on_groups
from hpcdist.schedule.ir import NO_ROWS, Rows, Schedule, Step


def traffic(schedule: Schedule, replicas: int, by_data: bool = False) -> Schedule:
    """Build a schedule of the messages that a replicated all-reduce sends when no rank fails.

    Raft messages that carry no payload are counted as 0 bytes.

    Args:
        schedule: The all-reduce schedule, with one rank per group.
        replicas: Replicas per group. Replica k of group g is rank `g + k * schedule.size`.
        by_data: Whether the log holds the data instead of checksums; see `hpcdist.Replicated`.

    Returns:
        A schedule for `cost.count` and `cost.predict`. It does not implement a collective and cannot be verified.
    """
    size, leaders = schedule.size, range(schedule.size)
    planes = [[group + size * number for group in leaders] for number in range(replicas)]
    if by_data:
        whole = Rows.of(leaders, leaders, 0, count=schedule.chunks, reduce=False)
        steps = [*_logged(whole, size, replicas)]
        for step in on_groups(schedule, planes[:1], size * replicas):
            steps += [step, *_logged(step.rows(), size, replicas)]
    else:
        control_rows = Rows.of(leaders, leaders, 0, count=0, reduce=False)
        steps = [*on_groups(schedule, planes, size * replicas), *_logged(control_rows, size, replicas)]
    name = f"{schedule.name}, {replicas} replicas, logs of {'data' if by_data else 'checksums'}"
    return Schedule(name, size * replicas, schedule.chunks, tuple(steps))


def _logged(received: Rows, size: int, replicas: int) -> Iterator[Step]:
    """Yield the schedule steps that model Raft replication of the transfers in `received` within each replica group.

    The leader forwards the data to its followers, and they acknowledge it. In groups of more than three, the leader
    then announces the commit.
    """
    followers = np.arange(size, size * replicas)
    each = [received.select(received.dst == follower % size) for follower in followers]
    copies = [
        Rows.of(rows.dst, follower, rows.dst_chunk, count=rows.count, reduce=False)
        for rows, follower in zip(each, followers, strict=True)
        if len(rows)
    ]
    sent = Rows.concatenate(copies) if copies else NO_ROWS
    leader_of = sent.dst % size
    yield Step.of(sent)
    yield Step.of(Rows.of(sent.dst, leader_of, 0, count=0, reduce=False))
    if replicas > 3:  # in a group of 3, followers commit on receipt
        yield Step.of(Rows.of(leader_of, sent.dst, 0, count=0, reduce=False))
