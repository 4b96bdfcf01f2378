"""What groups of replicas send each other, as a schedule: to count its bytes and to predict its time."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from hpcdist.schedule.algebra import on_groups
from hpcdist.schedule.ir import NO_ROWS, Rows, Schedule, Step


def traffic(schedule: Schedule, replicas: int, by_data: bool = False) -> Schedule:
    """The messages of a sum in which nobody dies; those of the log that carry no data count as messages of 0 bytes.

    Args:
        schedule: What groups do, in place of ranks.
        replicas: Of each group; that of number k of group g is rank g + k * groups.
        by_data: See `hpcdist.Replicated`.

    Returns: steps to be counted and priced. They keep no contract.
    """
    size, leaders = schedule.size, range(schedule.size)
    planes = [[group + size * number for group in leaders] for number in range(replicas)]
    if by_data:
        whole = Rows.of(leaders, leaders, 0, count=schedule.chunks, reduce=False)
        steps = [*_logged(whole, size, replicas)]
        for step in on_groups(schedule, planes[:1], size * replicas):
            steps += [step, *_logged(step.rows(), size, replicas)]
    else:
        everybody = Rows.of(leaders, leaders, 0, count=0, reduce=False)
        steps = [*on_groups(schedule, planes, size * replicas), *_logged(everybody, size, replicas)]
    name = f"{schedule.name}, {replicas} replicas, logs of {'data' if by_data else 'checksums'}"
    return Schedule(name, size * replicas, schedule.chunks, tuple(steps))


def _logged(came: Rows, size: int, replicas: int) -> Iterator[Step]:
    """Leaders send their followers what came to them; these answer, and hear from them that it is committed."""
    followers = np.arange(size, size * replicas)
    each = [came.select(came.dst == follower % size) for follower in followers]
    copies = [
        Rows.of(rows.dst, follower, rows.dst_chunk, count=rows.count, reduce=False)
        for rows, follower in zip(each, followers, strict=True)
        if len(rows)
    ]
    sent = Rows.concatenate(copies) if copies else NO_ROWS
    leader_of = sent.dst % size
    yield Step.of(sent)
    yield Step.of(Rows.of(sent.dst, leader_of, 0, count=0, reduce=False))
    if replicas > 3:  # or followers know it already
        yield Step.of(Rows.of(leader_of, sent.dst, 0, count=0, reduce=False))
