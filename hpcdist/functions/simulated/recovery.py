"""Turn the traced results of a function into a schedule with the same additions.

In a schedule, a rank has one place for each chunk. It sends from there, and adds to it or overwrites it. So the values
that a rank sends or keeps must be versions of that place, one after the other. A transfer stays in the step of its
message, unless it would then overwrite a version that has yet to be sent.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.simulated.recovered import Recovered
from hpcdist.functions.simulated.traced_memory import MOST_SLICES, Message, Run, Value
from hpcdist.functions.simulated.world import NoVerdictError
from hpcdist.schedule.ir import PairedRows, Rows, Schedule, Step
from hpcdist.schedule.verify import StepError, verify

MOST_TRANSFERS = 2_500_000  # of single chunks


class _Write(NamedTuple):
    """The `arrivals` that make a version. They are added to each other, and then to the version `before`, if any."""

    before: Value | None
    arrivals: list[Value]


class _Chunk:
    """The transfers of the elements `name`, given each rank's result. If they are not `exact`, any order will do."""

    def __init__(self, name: str, results: Sequence[Value], exact: bool) -> None:
        self._name = name
        self._results = results
        self._exact = exact
        values, held = self._origins()
        self._is_local: set[Value] = set()  # the values that need their rank's place, or hold one that does
        for value in values:
            if value in held or not value.operands or (not value.message and self._is_local & {*value.operands}):
                self._is_local.add(value)
        self._writes: dict[Value, _Write] = {}
        for value in reversed(values):
            if value in held:
                self._writes[value] = write = self._write_of(value)
                held.update([write.before] if write.before else [])
        self._next = self._succession()

    def _origins(self) -> tuple[list[Value], set[Value]]:
        """Return the values that the results are made of, oldest first, and those of them that are sent or kept."""
        held = {*self._results}
        seen: set[Value] = set()
        pending = [*held]
        while pending:
            if (value := pending.pop()) not in seen:
                seen.add(value)
                pending += value.operands
                held.update(value.operands if value.message else ())
        return sorted(seen, key=lambda value: value.number), held

    def _write_of(self, value: Value) -> _Write:
        if value.message or not value.operands:
            return _Write(None, [value] if value.message else [])
        before, added = sorted(value.operands, key=lambda each: (each not in self._is_local, bool(each.message)))
        if added in self._is_local:
            raise self._conflict(value)
        arrivals = []
        pending = [added]
        while pending:
            if (part := pending.pop()).message:
                arrivals.append(part)
                continue
            pending += sorted(part.operands, key=lambda each: (bool(each.message), each.number), reverse=True)
            if self._exact and not any(each.message for each in part.operands):
                raise NoVerdictError(f"it adds two sums of received parts at {part.place}; a step adds one at a time")
        return _Write(before, arrivals)

    def _conflict(self, value: Value) -> NoVerdictError:
        return NoVerdictError(
            f"rank {value.rank} needs two versions of {self._name} at once, at {value.place}; it sends a copy of "
            "earlier data, but a step sends from the buffer"
        )

    def _succession(self) -> dict[Value, Value]:
        """Return the next version of each but a rank's result."""
        following: dict[Value, Value] = {}
        firsts = defaultdict(list)  # each rank's input, and the values that overwrite its place
        for value, write in self._writes.items():
            if write.before is None:
                firsts[value.rank].append(value)
            elif following.setdefault(write.before, value) is not value:
                raise self._conflict(value)
        for rank, result in enumerate(self._results):
            chains = [(first, _last(first, following)) for first in firsts[rank]]
            chains.sort(key=lambda chain: (bool(chain[0].message), chain[1] is result, chain[0].number))
            if chains[-1][1] is not result:
                raise self._conflict(chains[-1][0])
            following.update((last, first) for (_, last), (first, _) in pairwise(chains))
        return following

    def _steps(self) -> dict[Value, int]:
        """Return the step in which each version is written."""
        steps = {}
        bounds = []  # a version, a later one, and the least number of steps between them
        for value, (_, arrivals) in reversed(self._writes.items()):
            steps[value] = max((arrival.message.step for arrival in arrivals if arrival.message), default=-1)
            for (source,) in (arrival.operands for arrival in arrivals):
                bounds.append((source, value, 1))
                bounds += [(value, self._next[source], 0)] if source in self._next else []
            if later := self._next.get(value):
                bounds.append((value, later, int(bool(value.message or later.message))))
        for _ in range(len(steps) + 1):
            delayed = None
            for earlier, later, gap in bounds:
                if steps[later] < steps[earlier] + gap:
                    steps[later] = steps[earlier] + gap
                    delayed = later
            if delayed is None:
                return steps
        raise self._conflict(delayed or self._results[0])

    def transfers(self) -> Iterator[tuple[Message, int, int, bool, bool]]:
        """Yield each one's message, step, place among that step's into the chunk, and whether it adds and is paired."""
        steps = self._steps()
        written: dict[tuple[int, int], int] = defaultdict(int)
        for value, (before, arrivals) in reversed(self._writes.items()):
            for index, arrival in enumerate(arrivals):
                assert arrival.message
                yield arrival.message, steps[value], written[value.rank, steps[value]], before is not None, index > 0
                written[value.rank, steps[value]] += 1


def _last(value: Value, following: dict[Value, Value]) -> Value:
    while value in following:
        value = following[value]
    return value


def chunks_of(results: Sequence[Sequence[Run]]) -> Iterator[tuple[int, list[Run]]]:
    """Yield the first element and each rank's run, for each slice in which no rank's result changes its origin."""
    changes = defaultdict(list)
    for rank, runs in enumerate(results):
        for run in runs:
            changes[run.position].append((rank, run))
    if len(changes) > MOST_SLICES:
        raise NoVerdictError(f"it cuts the buffer into more than {MOST_SLICES:,} separate slices")
    present: dict[int, Run] = {}
    for start in sorted(changes):
        present.update(changes[start])
        yield start, [*present.values()]


def recover(name: str, results: Sequence[Sequence[Run]], messages: Sequence[Message], exact: bool) -> Recovered:
    """Return the schedule that gives each rank its `results`, whose elements are all at their positions.

    Raises:
        NoVerdictError: If there is none, or the results are not the sums.
    """
    size = len(results)
    length = sum(run.length for run in results[0])
    chunks = [*chunks_of(results)]
    starts = np.array([*(start for start, _ in chunks), length])
    numbers = {message: number for number, message in enumerate(messages)}
    tables = [np.zeros((0, 6), np.int64)]
    count = 0
    for chunk, (start, runs) in enumerate(chunks):
        values = [run.value for run in runs if isinstance(run.value, Value)]
        transfers = _Chunk(f"buffer[{start}:{starts[chunk + 1]}]", values, exact).transfers()
        tables.append(np.array([(numbers[message], *rest, chunk) for message, *rest in transfers], int).reshape(-1, 6))
        if (count := count + len(tables[-1])) > MOST_TRANSFERS:
            raise NoVerdictError(f"its messages have more than {MOST_TRANSFERS:,} chunks in all")
    table = np.concatenate(tables)
    src, dst, steps, lengths = np.array([(m.src, m.dst, m.step, m.length) for m in messages], int).reshape(-1, 4).T
    schedule = Schedule(name, size, max(1, len(chunks)), _steps_of(table, src, dst))
    try:
        verify(schedule) if length else None
    except StepError as error:
        raise NoVerdictError(f"it does not sum: {str(error).splitlines()[0].partition(': ')[2]}") from None
    adds = np.zeros(len(messages), bool)
    np.maximum.at(steps, table[:, 0], table[:, 1])
    np.logical_or.at(adds, table[:, 0], table[:, 3])
    whole = _split(Rows.of(src, dst, 0, count=lengths, reduce=adds), steps)
    zeroed = np.array([runs[0].zeroed for _, runs in chunks], bool)
    return Recovered(schedule, starts, zeroed, Schedule(name, size, max(1, length), whole))


def _steps_of(table: NDArray[np.int64], src: NDArray[np.int64], dst: NDArray[np.int64]) -> list[Step]:
    """Join the transfers of single chunks in `table` that are adjacent in one message, and sort them into steps."""
    table = table[np.lexsort(table.T[::-1])]
    message, step, order, adds, paired, chunk = table.T
    cell = (step * (dst.max(initial=0) + 1) + dst[message]) * MOST_SLICES + chunk
    is_alone = np.isin(cell, cell[paired == 1])  # the terms of a paired sum must have the same chunks
    continues = (np.diff(table, axis=0) == [0, 0, 0, 0, 0, 1]).all(1) & ~is_alone[1:] & ~is_alone[:-1]
    firsts = np.flatnonzero(np.concatenate([np.ones(min(1, len(table)), bool), ~continues]))
    counts = np.diff(firsts, append=len(table))
    message, step, order, adds, paired, chunk = table[firsts].T
    rows = Rows.of(src[message], dst[message], chunk, count=counts, reduce=adds)
    rows = PairedRows.marking(rows, paired) if paired.any() else rows
    by_order = np.lexsort((chunk, rows.dst, rows.src, order))
    return _split(rows.select(by_order), step[by_order])


def _split(rows: Rows, steps: NDArray[np.int64]) -> list[Step]:
    by_step = np.argsort(steps, kind="stable")
    groups = groupby(by_step.tolist(), steps.tolist().__getitem__)
    return [Step.of(rows.select(np.array([*group]))) for _, group in groups]
