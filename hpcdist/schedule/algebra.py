"""Operations that build schedules from other schedules: concatenate, reverse, relabel ranks, remap chunks, merge."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from hpcdist.schedule.ir import ALLREDUCE, NO_ROWS, Contract, Rows, Schedule, Step


def then(first: Schedule, second: Schedule, name: str | None = None) -> Schedule:
    """Concatenate a reduce-scatter and an all-gather into an all-reduce.

    Args:
        first: The reduce-scatter.
        second: The all-gather. It must have the same ranks, chunks and chunk owners as `first`.
        name: Name of the result. Default: both names joined by " + ".

    Returns:
        The all-reduce schedule.

    Raises:
        ValueError: If the schedules are not a matching reduce-scatter and all-gather.
    """
    for what, a, b in (("ranks", first.size, second.size), ("chunks", first.chunks, second.chunks)):
        if a != b:
            raise ValueError(f"cannot concatenate schedules: {first.name} has {a} {what} but {second.name} has {b}.")
    kinds = first.contract.kind, second.contract.kind
    if kinds != ("reduce_scatter", "allgather"):
        raise ValueError(f"cannot concatenate {kinds[0]} and {kinds[1]}; pass a reduce_scatter and an allgather.")
    if not np.array_equal(first.contract.owner, second.contract.owner):
        raise ValueError(f"{first.name} and {second.name} must assign each chunk to the same owner rank.")
    return replace(
        first,
        name=name or f"{first.name} + {second.name}",
        steps=(*first.steps, *second.steps),
        contract=ALLREDUCE,
        alike=first.alike and second.alike,
    )


def backwards(steps: Sequence[Step]) -> tuple[Step, ...]:
    """Return the steps in reverse order, with each transfer's direction reversed and reductions turned into copies."""

    def back(step: Step) -> Callable[[int | None], Rows]:
        return lambda rank: step.make(rank).mirrored()

    return _changed(tuple(reversed(steps)), back)


def _changed(steps: Sequence[Step], change: Callable[[Step], Callable[[int | None], Rows]]) -> tuple[Step, ...]:
    """Apply `change` to every step. Steps that shared a pattern share a new one that is unique to the result."""
    this = object()
    return tuple(Step(change(step), None if step.pattern is None else (this, step.pattern)) for step in steps)


def mirror(schedule: Schedule, name: str | None = None) -> Schedule:
    """Return the all-gather that reverses a reduce-scatter (or the broadcast that reverses a reduce).

    Raises:
        ValueError: If `schedule` is not a reduce-scatter.
    """
    if schedule.contract.kind != "reduce_scatter":
        raise ValueError(
            f"only a reduce_scatter can be mirrored, but {schedule.name} is of kind {schedule.contract.kind}."
        )
    return replace(
        schedule,
        name=name or f"mirror({schedule.name})",
        steps=backwards(schedule.steps),
        contract=Contract("allgather", schedule.contract.owner),
    )


def on_groups(schedule: Schedule, groups: Sequence[Sequence[int]], size: int) -> tuple[Step, ...]:
    """Return steps in which several disjoint groups of ranks run `schedule` concurrently.

    Rank `groups[g][i]` acts as rank i of `schedule`. `size` is the total number of ranks.
    """
    names = np.asarray(groups, np.int64).reshape(-1, schedule.size)
    if len(set(names.ravel().tolist())) != names.size or not ((names >= 0) & (names < size)).all():
        raise ValueError(f"{schedule.name} needs groups of {schedule.size} different ranks below {size}.")
    part_of = {rank: divmod(i, schedule.size) for i, rank in enumerate(names.ravel().tolist())}

    def renamed(step: Step) -> Callable[[int | None], Rows]:
        def make(rank: int | None) -> Rows:
            if rank is None:
                rows, ranks = step.make(None), names
            elif rank in part_of:
                group, part = part_of[rank]
                rows, ranks = step.make(part), names[group : group + 1]
            else:
                return NO_ROWS
            src, dst = ranks[:, rows.src].ravel(), ranks[:, rows.dst].ravel()
            same = (np.tile(column, len(ranks)) for column in rows.columns[2:])
            return Rows(src, dst, *same)

        return make

    return _changed(schedule.steps, renamed)


def relabel(schedule: Schedule, ranks: Sequence[int], size: int) -> Schedule:
    """Map `schedule` onto a subset of `size` ranks, so that rank `ranks[i]` acts as its rank i."""
    owner = schedule.contract.owner
    return replace(
        schedule,
        size=size,
        steps=on_groups(schedule, [ranks], size),
        contract=replace(schedule.contract, owner=None if owner is None else np.asarray(ranks, np.int64)[owner]),
        alike=schedule.alike and size == schedule.size,
    )


def place(schedule: Schedule, cuts: Sequence[int], chunks: int) -> Schedule:
    """Map `schedule` onto (part of) a buffer that is split into `chunks` finer chunks.

    Chunk c of `schedule` becomes chunks `cuts[c]` to `cuts[c + 1] - 1`. Chunks outside the cuts are not touched and
    have owner -1.
    """
    at = np.asarray(cuts, np.int64)
    if len(at) != schedule.chunks + 1 or schedule.input_chunks:
        raise ValueError(f"{schedule.name} has {schedule.chunks} chunks, so it needs {schedule.chunks + 1} cuts.")

    def placed(step: Step) -> Callable[[int | None], Rows]:
        def make(rank: int | None) -> Rows:
            rows = step.make(rank)
            first = at[rows.src_chunk]
            count = at[rows.src_chunk + rows.count] - first
            return replace(rows, src_chunk=first, dst_chunk=at[rows.dst_chunk], count=count)

        return make

    equal = len(set(np.diff(at).tolist())) == 1
    steps = schedule.steps if equal else [Step(step.make) for step in schedule.steps]
    owner = schedule.contract.owner
    if owner is not None:
        owner = np.pad(np.repeat(owner, np.diff(at)), (at[0], chunks - at[-1]), constant_values=-1)
    return replace(
        schedule,
        chunks=chunks,
        steps=_changed(steps, placed),
        contract=replace(schedule.contract, owner=owner),
        alike=False,
    )


def merge_steps(parts: Sequence[Sequence[Step]]) -> tuple[Step, ...]:
    """Merge several step sequences so that they run concurrently. They must use disjoint ranks or disjoint chunks."""
    this = object()

    def merged(number: int) -> Step:
        steps = [part[number] for part in parts if number < len(part)]
        patterns = [step.pattern for step in steps]
        pattern = None if None in patterns else (this, *patterns)
        return Step(lambda rank: Rows.concatenate([step.make(rank) for step in steps]), pattern)

    return tuple(merged(number) for number in range(max(map(len, parts), default=0)))


def owned_in_order(schedule: Schedule) -> Schedule:
    """Relabel the ranks of `schedule` so that rank c owns chunk c, as in MPI_Reduce_scatter and MPI_Allgather."""
    owner = schedule.contract.owner
    if owner is None or sorted(owner.tolist()) != list(range(schedule.size)):
        raise ValueError(
            f"{schedule.name} on {schedule.size} ranks does not assign exactly one chunk to each rank; use another "
            "algorithm, such as ring."
        )
    return relabel(schedule, np.argsort(owner).tolist(), schedule.size)
