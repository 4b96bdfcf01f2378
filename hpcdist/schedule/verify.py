"""Schedule verification: execute a schedule symbolically and check that it computes the collective it declares.

Each rank contributes a unique token to each chunk. A cell (rank, chunk) counts the tokens that it holds from each rank
(0 means missing, 2 means reduced twice) and records their chunk. This check is exact for any commutative and
associative operation. For large schedules, the tokens are random 64-bit integers summed modulo 2**64 instead of unit
vectors. Every cell is still checked, and an incorrect schedule passes with a probability below 2**-40.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.errors import ScheduleError
from hpcdist.schedule.ir import Ints, Rows, Schedule, each_chunk
from hpcdist.util.text_files import printable_lines

EXACT_CELLS = 1 << 25  # exact tokens are used up to this number of counters, random tokens above it
ONE = 1 << 16  # counter value of one token; the low 16 bits hold the token's chunk index
MAX_VIEWS = 1 << 11  # (step, rank) pairs that `check_rank_views` generates, unless one rank alone has more


class StepError(ScheduleError):
    """A `ScheduleError` that was traced to the step with index `step`. Its first line is the reason."""

    def __init__(self, message: str, step: int = 0) -> None:
        super().__init__(message)
        self.step = step


def verify(schedule: Schedule) -> None:
    """Check that a schedule is well formed and computes the collective that it declares.

    For an all-reduce, this means that every rank ends with every rank's contribution exactly once in every chunk.

    Args:
        schedule: The schedule to check.

    Raises:
        ScheduleError: If the check fails. The message lists the schedule and marks the faulty step.
    """
    check_form(schedule)
    exact = schedule.size**2 * schedule.all_chunks <= EXACT_CELLS and schedule.all_chunks < ONE
    wrong = _wrong_cells(schedule, (_Tokens.exact if exact else _Tokens.random)(schedule.size, schedule.all_chunks))
    if len(wrong):
        _blame(schedule, *wrong[0].tolist())


def check_form(schedule: Schedule) -> None:
    """Check that all ranks and chunks are in range and that no step has conflicting writes.

    Raises:
        ScheduleError: If the check fails. The message marks the faulty step.
    """
    if schedule.size < 1 or schedule.chunks < 1:
        raise ScheduleError(
            f"{schedule.name} has {schedule.size} ranks and {schedule.chunks} chunks; both must be at least 1."
        )
    for number, step in enumerate(schedule.steps):
        rows = step.rows()
        for bad, why in (
            (
                (rows.src < 0) | (rows.src >= schedule.size),
                f"sends from a rank outside 0..{schedule.size - 1}",
            ),
            ((rows.dst < 0) | (rows.dst >= schedule.size), f"sends to a rank outside 0..{schedule.size - 1}"),
            (rows.count < 1, "moves no chunk"),
            (_outside(schedule, rows.src_chunk, rows.count), "reads chunks that do not exist"),
            (_outside(schedule, rows.dst_chunk, rows.count), "writes chunks that do not exist"),
            (rows.dst_chunk >= schedule.chunks, "writes into the input array, which is read-only"),
            ((rows.src == rows.dst) & (rows.src_chunk < schedule.chunks), "sends to itself"),
        ):
            if bad.any():
                raise _error(schedule, number, f"{next(iter(rows.select(bad)))} {why}")
        clash = _clash(schedule, rows)
        if clash is not None:
            rank, chunk = clash
            raise _error(schedule, number, f"rank {rank}'s chunk {chunk} is overwritten and written again in one step")


def check_rank_views(schedule: Schedule, numbers: Sequence[int]) -> None:
    """Check that `make(rank)` of the steps `numbers` gives a rank the same transfers as `make(None)`.

    Beyond `MAX_VIEWS` pairs of step and rank, evenly spaced ranks stand for all.

    Raises:
        ScheduleError: If the check fails. The message marks the faulty step.
    """
    ranks = range(schedule.size)[:: -max(1, -(-schedule.size * len(numbers) // MAX_VIEWS))]
    for number in numbers:
        step = schedule.steps[number]
        rows = step.rows()
        for rank in reversed(ranks):
            owed, given = Counter(rows.select((rows.src == rank) | (rows.dst == rank))), Counter(step.rows_of(rank))
            for transfers, verb, other in ((owed - given, "omits", "has"), (given - owed, "adds", "lacks")):
                for transfer in transfers:
                    raise _error(schedule, number, f"make({rank}) {verb} {transfer}, which make(None) {other}")


def _outside(schedule: Schedule, chunk: Ints, count: Ints) -> NDArray[np.bool_]:
    """Return a mask of the chunk ranges that are out of bounds or cross from the result buffer into the input array."""
    end = chunk + count
    return (chunk < 0) | (end > schedule.all_chunks) | ((chunk < schedule.chunks) & (end > schedule.chunks))


def _clash(schedule: Schedule, rows: Rows) -> tuple[int, int] | None:
    """Return a (rank, chunk) that one step's transfers write in conflicting ways, or None.

    Two writes to the same chunk conflict unless both are reductions.
    """
    if rows.reduce.all():
        return None
    start = rows.dst * schedule.all_chunks + rows.dst_chunk
    order = np.argsort(start, kind="stable")
    start, end, reduce = start[order], (start + rows.count)[order], rows.reduce[order]
    reach = np.maximum.accumulate(end)
    reach_of_copies = np.maximum.accumulate(np.where(reduce, -1, end))
    meets = start[1:] < np.where(reduce[1:], reach_of_copies[:-1], reach[:-1])
    if not meets.any():
        return None
    rank, chunk = divmod(int(start[1:][meets][0]), schedule.all_chunks)
    return rank, chunk


@dataclass(frozen=True)
class _Tokens:
    """Stand-in data for verifying a schedule, from which each rank's contribution to each chunk can be recognized.

    Rank r contributes the k-vector `unit[r] * mark[c]` to chunk c. `unit` has shape [size, k] and `mark` has shape
    [chunks, 1]. `_undefined` is the value of uninitialised chunks.
    """

    unit: NDArray
    mark: NDArray
    _undefined: int

    @classmethod
    def exact(cls, size: int, chunks: int) -> _Tokens:
        """Return stand-in data that verifies a schedule exactly, using one counter per contributing rank.

        A counter's high 16 bits count the contributions, and its low 16 bits hold their chunk index.
        """
        return cls(np.eye(size, dtype=np.uint32), (np.arange(chunks, dtype=np.uint32) + ONE)[:, None], ONE * 0x7FFF)

    @classmethod
    def random(cls, size: int, chunks: int) -> _Tokens:
        """Return random 64-bit stand-in data for verifying a large schedule. A wrong sum almost never looks right."""
        odd = np.random.default_rng(0).integers(1 << 63, size=(size + chunks + 1, 1), dtype=np.uint64) * 2 + 1
        return cls(odd[:size], odd[size : size + chunks], int(odd[-1, 0]))


def _wrong_cells(schedule: Schedule, tokens: _Tokens) -> Ints:
    """Execute the schedule on the stand-in data `tokens`; return the (rank, chunk) pairs that end up incorrect."""
    held = _before(schedule, tokens)
    for step in schedule.steps:
        _apply_step(held, step.rows())
    want, matters = _after(schedule, tokens)
    return np.argwhere((held[:, : schedule.chunks] != want).any(axis=2) & matters)


def _before(schedule: Schedule, tokens: _Tokens) -> NDArray:
    """Return the stand-in data that each rank holds before the collective, indexed by [rank, chunk, counter].

    Chunks that hold no input get a sentinel value.
    """
    size, everything, chunks = schedule.size, schedule.all_chunks, schedule.chunks
    kind, owner = schedule.contract.kind, schedule.contract.owner
    unit, mark = tokens.unit, tokens.mark
    held = np.full((size, everything, unit.shape[1]), tokens._undefined, unit.dtype)
    if kind in ("allreduce", "reduce_scatter"):
        held[:, :chunks] = unit[:, None] * mark[:chunks]
    elif kind in ("allgather", "relocate"):
        held[owner, np.arange(chunks)] = unit[owner] * mark[:chunks]
    elif kind == "alltoall":
        held[:, chunks:] = unit[:, None] * mark[: schedule.input_chunks]
    elif kind in ("move", "sum", "switched"):  # all copies of a moved chunk are identical
        where = schedule.contract.holders[0]
        first = chunks if schedule.input_chunks else 0
        filled = (np.broadcast_to(unit[0], unit.shape) if kind == "move" else unit)[:, None] * mark[:chunks]
        if kind == "switched":
            held[:] = 0
        held[:, first : first + chunks][where] = filled[where]
    return held


def _after(schedule: Schedule, tokens: _Tokens) -> tuple[Any, Any]:
    """Return the stand-in data that a correct collective leaves, and a mask of the (rank, chunk) pairs to check."""
    size, chunks = schedule.size, schedule.chunks
    kind, owner = schedule.contract.kind, schedule.contract.owner
    unit, mark = tokens.unit, tokens.mark
    total = unit.sum(axis=0, dtype=unit.dtype) * mark[:chunks]
    if kind == "allreduce":
        return total, np.True_
    if kind == "reduce_scatter":
        return total, np.asarray(owner) == np.arange(size)[:, None]
    if kind == "allgather":
        return unit[owner] * mark[:chunks], np.True_
    if kind == "relocate":
        return unit[owner] * mark[:chunks], schedule.contract.destination == np.arange(size)[:, None]
    if kind == "alltoall":  # chunk s of rank d is input chunk d of rank s
        return unit * mark[:size, None], np.True_
    if kind in ("move", "sum", "switched"):
        before, after = schedule.contract.holders
        return (unit[0] if kind == "move" else before.T.astype(unit.dtype) @ unit) * mark[:chunks], after
    raise ScheduleError(
        f"{schedule.name} has an unknown contract: {kind}. "
        "The kind must be allreduce, reduce_scatter, allgather, alltoall, relocate, move, sum or switched."
    )


def _apply_step(held: NDArray, rows: Rows) -> None:
    """Simulate one step's transfers on `held`, the data of all ranks. All of them read before any of them writes."""
    row_index, offset = each_chunk(rows.count)
    data = held[rows.src[row_index], rows.src_chunk[row_index] + offset]
    dst, chunk, reduce = rows.dst[row_index], rows.dst_chunk[row_index] + offset, rows.reduce[row_index]
    held[dst[~reduce], chunk[~reduce]] = data[~reduce]
    if reduce.any():
        np.add.at(held, (dst[reduce], chunk[reduce]), data[reduce])


# --- locating the faulty step ---


def _error(schedule: Schedule, step: int, what: str) -> StepError:
    printed = schedule.text(step) if len(schedule.steps) * schedule.size <= 2048 else f"{step}: {schedule.steps[step]}"
    reason = f"{schedule.name} on {schedule.size} ranks, step {step}: {what}."
    return StepError(printable_lines(reason, *printed.split("\n")), step)


def _blame(schedule: Schedule, rank: int, chunk: int) -> None:
    """Raise a ScheduleError because `rank` ends with wrong data in `chunk`, naming the step most likely at fault."""
    if schedule.contract.kind not in ("allreduce", "reduce_scatter"):
        last = _last_write(schedule, rank, chunk, len(schedule.steps))
        raise _error(schedule, 0 if last is None else last[0], f"rank {rank} ends with incorrect data in chunk {chunk}")
    history = _history(schedule, chunk)
    counts = history[-1][rank]
    if (counts == 1).all():
        raise _error(
            schedule, _first_foreign(schedule, chunk), f"rank {rank} ends with data from another chunk in chunk {chunk}"
        )
    source = int(np.flatnonzero(counts != 1)[0])
    step = _first_double(history, source) if counts[source] > 1 else _trail(schedule, history, rank, chunk, source)
    what = f"rank {rank} ends with {counts[source]} copies of rank {source}'s chunk {chunk}, not 1"
    raise _error(schedule, step, f"{what}; the error was traced to this step")


def _history(schedule: Schedule, chunk: int) -> list[NDArray]:
    """Trace one chunk: count how often each rank's copy includes each rank's contribution.

    Returns one [rank, source rank] matrix for the state before each step, and one for the final state.

    Data that comes from other chunks is not counted.
    """
    size = schedule.size
    held = np.eye(size + 1, size, dtype=np.uint16)[:, None]
    states = [held[:size, 0].copy()]
    for step in schedule.steps:
        rows = _into(step.rows(), chunk)
        src = np.where(rows.src_chunk == rows.dst_chunk, rows.src, size)
        _apply_step(held, Rows.of(src, rows.dst, 0, reduce=rows.reduce))
        states.append(held[:size, 0].copy())
    return states


def _into(rows: Rows, chunk: int) -> Rows:
    """Return the transfers that write to `chunk`."""
    return rows.select((rows.dst_chunk <= chunk) & (chunk < rows.dst_chunk + rows.count))


def _first_foreign(schedule: Schedule, chunk: int) -> int:
    """Return the first step that writes data from a different chunk into `chunk`."""
    written = (_into(step.rows(), chunk) for step in schedule.steps)
    return next(number for number, rows in enumerate(written) if (rows.src_chunk != rows.dst_chunk).any())


def _first_double(history: list[NDArray], source: int) -> int:
    """Return the first step after which some rank holds the contribution of `source` twice."""
    return next(step for step, state in enumerate(history[1:]) if (state[:, source] > 1).any())


def _trail(schedule: Schedule, history: list[NDArray], rank: int, chunk: int, source: int) -> int:
    """Return the step at which the contribution of rank `source` failed to reach `chunk` of `rank`.

    The search follows the chain of senders backwards from the last step.
    """
    step = len(schedule.steps)
    first_step = max(0, step - 1)
    while (write := _last_write(schedule, rank, chunk, step)) is not None:
        step, rank = write
        first_step = step
        if history[step][rank, source]:
            break
    return first_step


def _last_write(schedule: Schedule, rank: int, chunk: int, before: int) -> tuple[int, int] | None:
    """Return (step, sender) of the last transfer into a rank's chunk before step `before`, or None."""
    for number in reversed(range(before)):
        rows = _into(schedule.steps[number].rows_of(rank), chunk)
        src = rows.src[rows.dst == rank]
        if len(src):
            return number, int(src[-1])
    return None
