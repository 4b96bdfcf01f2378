"""Numba-compiled loops of the bounce-buffer all-reduce. See `bounce_job` for the algorithm."""

from __future__ import annotations

from typing import Any

import numpy as np
from llvmlite import ir
from numba import carray, types
from numpy.typing import NDArray

from hpcdist.executor.intranode.bounce_job import (
    AT_FIRST,
    BEFORE,
    CALL,
    COPY,
    COST,
    DIFFERENT,
    DONE,
    EVERY,
    ITEMSIZE,
    LENGTH,
    NBYTES,
    PASSED,
    PENDING,
    PIECES,
    SOURCE,
    STREAM,
    TARGET,
    TIME,
    WHOLE,
)
from hpcdist.executor.intranode.bounce_layout import NUMBER, SLOTS
from hpcdist.kernels.in_order import ADDRESSES, COUNT
from hpcdist.kernels.native import call, fence, inner, intrinsic, words_at
from hpcdist.transport.barrier_flags import FLAGS, GOAL, ME, REDUCE, ROW, SIZE, STAGE
from hpcdist.transport.barrier_loops import all_there, raise_flag, set_goal

TRIALS = 6  # trials per kind of store; the first half is untimed warm-up, because the other kind filled the caches
IN, REDUCE_PART, OUT = range(3)  # timed phases
WAITING, COMPLETE = range(2)  # stages
MONOTONIC = 1  # CLOCK_MONOTONIC on Linux
NEVER = 1 << 40  # nanoseconds


@intrinsic
def _address(_context: Any, array: Any) -> Any:
    """Return the address of an array's data."""

    def generate(context: Any, builder: Any, signature: Any, values: Any) -> Any:
        data = context.make_array(signature.args[0])(context, builder, values[0]).data
        return builder.ptrtoint(data, ir.IntType(64))

    return types.int64(array), generate


_clock_gettime: Any = types.ExternalFunction("clock_gettime", types.int32(types.int32, types.int64))


@inner
def _turn(job: NDArray, piece: int) -> int:
    """Return a piece's position in the trial cycle: cached-store trials come first, then streaming-store trials."""
    number = job[BEFORE] + piece
    return number % (AT_FIRST if number < EVERY else EVERY)


@inner
def _streams(job: NDArray, piece: int) -> bool:
    """Return whether this rank writes `piece` with streaming (non-temporal) stores."""
    turn, cached, streamed = _turn(job, piece), COST, COST + 3
    if turn < 2 * TRIALS:
        return turn >= TRIALS
    return job[streamed : streamed + 3].sum() < job[cached : cached + 3].sum()


@inner
def _now(job: NDArray, piece: int) -> int:
    """Return the monotonic time in nanoseconds if `piece` is a trial, and 0 otherwise."""
    if _turn(job, piece) >= 2 * TRIALS:
        return 0
    _clock_gettime(MONOTONIC, _address(job) + 8 * TIME)
    return job[TIME] * 1_000_000_000 + job[TIME + 1]


@inner
def _record_trial(job: NDArray, piece: int, what: int, began: int) -> None:
    """Record the duration of phase `what` of a trial piece, keeping the minimum for each kind of store."""
    turn = _turn(job, piece)
    if turn >= 2 * TRIALS:
        return
    at = COST + 3 * (turn // TRIALS) + what
    if turn % TRIALS < TRIALS // 2:
        job[at] = NEVER
    elif piece == 0 or piece + 1 < job[PIECES]:  # skip the last piece, which may be shorter
        job[at] = min(job[at], _now(job, piece) - began)


@inner
def _copy(job: NDArray, piece: int, target: int, source: int, nbytes: int) -> None:
    """Copy bytes of a piece into the bounce buffer, with cached or streaming stores."""
    call(job[STREAM] if _streams(job, piece) else job[COPY], (target, source, nbytes))


@inner
def _slot(job: NDArray, rank: int, piece: int) -> int:
    """Return the address of the slot for `piece` in the bounce buffer of `rank`."""
    turn = (job[GOAL] - job[PASSED] + piece) % SLOTS
    return job[FLAGS + job[SIZE] + rank] + turn * job[LENGTH]


@inner
def _nbytes(job: NDArray, piece: int) -> int:
    """Return the size of `piece` in bytes."""
    return min(job[LENGTH], job[NBYTES] - piece * job[LENGTH])


@inner
def _call_at(slot: int) -> NDArray:
    """Return a one-element view of the call ID at the start of a small array's slot."""
    return carray(words_at(slot), 1)


@inner
def _is_same_call(job: NDArray) -> bool:
    """Return whether all ranks have written the same call ID."""
    for rank in range(job[SIZE]):  # noqa: SIM110  # Numba does not support generator expressions
        if _call_at(_slot(job, rank, 0))[0] != job[CALL]:
            return False
    return True


@inner
def _reduce_whole(job: NDArray) -> None:
    """Reduce the whole of a small array from the bounce buffers of all ranks."""
    row, size = carray(words_at(job[ROW]), ADDRESSES + job[SIZE] + 1), job[SIZE]
    row[COUNT] = job[NBYTES] // job[ITEMSIZE]
    for rank in range(size):
        row[ADDRESSES + rank] = _slot(job, rank, 0) + NUMBER
    row[ADDRESSES + size] = job[TARGET]
    call(job[REDUCE], (job[ROW],))


@inner
def _start(job: NDArray, piece: int, rank: int) -> int:
    """Return the byte offset in `piece` of the part that `rank` reduces."""
    return _nbytes(job, piece) // job[ITEMSIZE] * rank // job[SIZE] * job[ITEMSIZE]


@inner
def _copy_in(job: NDArray, piece: int) -> None:
    """Copy a piece of the input into the bounce buffer, except the part that this rank reduces."""
    began = _now(job, piece)
    slot, source, nbytes = _slot(job, job[ME], piece), job[SOURCE] + piece * job[LENGTH], _nbytes(job, piece)
    own, behind = _start(job, piece, job[ME]), _start(job, piece, job[ME] + 1)
    _copy(job, piece, slot, source, own)
    _copy(job, piece, slot + behind, source + behind, nbytes - behind)
    _record_trial(job, piece, IN, began)


@inner
def _reduce(job: NDArray, piece: int, first: int, end: int) -> None:
    """Reduce the byte range [first, end) of a piece, in rank order."""
    row, size, skip = carray(words_at(job[ROW]), ADDRESSES + job[SIZE] + 1), job[SIZE], piece * job[LENGTH] + first
    row[COUNT] = (end - first) // job[ITEMSIZE]
    for rank in range(size):
        row[ADDRESSES + rank] = _slot(job, rank, piece) + first
    row[ADDRESSES + job[ME]] = job[SOURCE] + skip
    row[ADDRESSES + size] = job[TARGET] + skip
    call(job[REDUCE], (job[ROW],))


@inner
def _reduce_part(job: NDArray, piece: int) -> None:
    """Reduce this rank's part of a piece, and copy the result into the bounce buffer for the other ranks."""
    began = _now(job, piece)
    first, end = _start(job, piece, job[ME]), _start(job, piece, job[ME] + 1)
    _reduce(job, piece, first, end)
    result = job[TARGET] + piece * job[LENGTH] + first
    _copy(job, piece, _slot(job, job[ME], piece) + first, result, end - first)
    _record_trial(job, piece, REDUCE_PART, began)


@inner
def _copy_out(job: NDArray, piece: int) -> None:
    """Copy the parts of a piece that other ranks have reduced into the output."""
    began = _now(job, piece)
    target = job[TARGET] + piece * job[LENGTH]
    for rank in range(job[SIZE]):
        if rank != job[ME]:
            first, end = _start(job, piece, rank), _start(job, piece, rank + 1)
            call(job[COPY], (target + first, _slot(job, rank, piece) + first, end - first))
    _record_trial(job, piece, OUT, began)


@inner
def _end(job: NDArray) -> None:
    """Mark the run as complete."""
    job[BEFORE] += job[PIECES]
    job[STAGE] = COMPLETE


@inner
def _job_at(address: int) -> NDArray[np.int64]:
    """Return the job array at `address`. Passing an integer from Python is faster than passing an array."""
    size = carray(words_at(address), FLAGS)[SIZE]
    return carray(words_at(address), FLAGS + 2 * size)


@inner
def begin(address: int) -> None:
    """Start a run of the job at `address`: copy in the first piece and enter the first barrier."""
    job = _job_at(address)
    job[STAGE], job[PASSED] = WAITING, 0
    set_goal(job)  # the slot index is derived from the goal
    if job[WHOLE]:
        slot = _slot(job, job[ME], 0)
        _call_at(slot)[0] = job[CALL]
        call(job[COPY], (slot + NUMBER, job[SOURCE], job[NBYTES]))
    else:
        _copy_in(job, 0)
        fence()
    raise_flag(job)


@inner
def advance(address: int, looks: int) -> int:
    """Advance the job at `address`, with a budget of `looks` polls per barrier. Return DONE, PENDING or DIFFERENT."""
    job = _job_at(address)
    while job[STAGE] == WAITING:
        if not all_there(job, looks):
            return PENDING
        passed = job[PASSED]
        if job[WHOLE]:
            same = _is_same_call(job)
            if same:
                _reduce_whole(job)
            _end(job)
            return DONE if same else DIFFERENT
        if passed > 0:
            _copy_out(job, passed - 1)
        if passed == job[PIECES]:
            _end(job)
            return DONE
        if passed + 1 < job[PIECES]:
            _copy_in(job, passed + 1)
        _reduce_part(job, passed)
        fence()
        job[PASSED] += 1
        raise_flag(job)
    return DONE


def run(address: int, looks: int) -> int:
    """Call `begin` and `advance` in one compiled call, which saves overhead for small arrays."""
    begin(address)
    return advance(address, looks)
