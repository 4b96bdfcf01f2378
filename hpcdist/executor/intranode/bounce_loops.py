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
    COPY,
    COST,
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
from hpcdist.executor.intranode.bounce_layout import SLOTS
from hpcdist.kernels.in_order import ADDRESSES, COUNT
from hpcdist.kernels.native import call, fence, inner, intrinsic, words_at
from hpcdist.transport.barrier_flags import FLAGS, GOAL, ME, REDUCE, ROW, SIZE, STAGE
from hpcdist.transport.barrier_loops import all_there, raise_flag, set_goal

TRIALS = 6  # trials per kind of store; the first half is untimed warm-up, because the other kind filled the caches
IN, REDUCE_PART, OUT = range(3)  # timed phases
WAITING, COMPLETE = range(2)  # stages
MONOTONIC = 1  # CLOCK_MONOTONIC on Linux
NEVER = 1 << 50  # nanoseconds per MiB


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
    """Return the position of piece number `piece` of the array in the cycle that periodically times memory writes.

    Each cycle starts with trials of cached stores, then of streaming (non-temporal) stores. The rest of the cycle uses
    the faster kind.
    """
    number = job[BEFORE] + piece
    return number % (AT_FIRST if number < EVERY else EVERY)


@inner
def _streams(job: NDArray, piece: int) -> bool:
    """Return whether this rank writes piece number `piece` of the array with streaming (non-temporal) stores."""
    turn, cached, streamed = _turn(job, piece), COST, COST + 3
    if turn < 2 * TRIALS:
        return turn >= TRIALS
    return job[streamed : streamed + 3].sum() < job[cached : cached + 3].sum()


@inner
def _now(job: NDArray, piece: int) -> int:
    """Return the monotonic time in ns if piece `piece` of the array is timed to compare store methods, else 0."""
    if _turn(job, piece) >= 2 * TRIALS:
        return 0
    _clock_gettime(MONOTONIC, _address(job) + 8 * TIME)
    return job[TIME] * 1_000_000_000 + job[TIME + 1]


@inner
def _record_trial(job: NDArray, piece: int, what: int, began: int) -> None:
    """Record the time taken by phase `what` (copy in, reduce or copy out) for one piece of the array, if it is timed.

    The minimum times of cached and of streaming stores decide which kind the later pieces use. Times are per
    MiB, because blocking calls run one job on arrays of different sizes.
    """
    turn = _turn(job, piece)
    if turn >= 2 * TRIALS:
        return
    at = COST + 3 * (turn // TRIALS) + what
    if turn % TRIALS < TRIALS // 2:
        job[at] = NEVER
    elif piece == 0 or piece + 1 < job[PIECES]:  # skip the last piece, which may be shorter
        job[at] = min(job[at], ((_now(job, piece) - began) << 20) // _nbytes(job, piece))


@inner
def _copy(job: NDArray, piece: int, target: int, source: int, nbytes: int) -> None:
    """Copy `nbytes` into the bounce buffer, with the stores (cached or streaming) chosen for this array piece."""
    call(job[STREAM] if _streams(job, piece) else job[COPY], (target, source, nbytes))


@inner
def _slot(job: NDArray, rank: int, piece: int) -> int:
    """Return the address at which the bounce buffer of `rank` holds piece number `piece` of the array."""
    turn = (job[GOAL] - job[PASSED] + piece) % SLOTS
    return job[FLAGS + job[SIZE] + rank] + turn * job[LENGTH]


@inner
def _nbytes(job: NDArray, piece: int) -> int:
    """Return the size in bytes of piece number `piece` of the array. The last piece may be shorter than the others."""
    return min(job[LENGTH], job[NBYTES] - piece * job[LENGTH])


@inner
def _reduce_whole(job: NDArray) -> None:
    """Reduce the whole of a small array from the bounce buffers of all ranks."""
    row, size = carray(words_at(job[ROW]), ADDRESSES + job[SIZE] + 1), job[SIZE]
    row[COUNT] = job[NBYTES] // job[ITEMSIZE]
    for rank in range(size):
        row[ADDRESSES + rank] = _slot(job, rank, 0)
    row[ADDRESSES + size] = job[TARGET]
    call(job[REDUCE], (job[ROW],))


@inner
def _start(job: NDArray, piece: int, rank: int) -> int:
    """Return the byte offset, within piece number `piece` of the array, of the range that `rank` reduces."""
    return _nbytes(job, piece) // job[ITEMSIZE] * rank // job[SIZE] * job[ITEMSIZE]


@inner
def _copy_in(job: NDArray, piece: int) -> None:
    """Copy one piece of the input array into the bounce buffer, except the range that this rank reduces itself."""
    began = _now(job, piece)
    slot, source, nbytes = _slot(job, job[ME], piece), job[SOURCE] + piece * job[LENGTH], _nbytes(job, piece)
    own, behind = _start(job, piece, job[ME]), _start(job, piece, job[ME] + 1)
    _copy(job, piece, slot, source, own)
    _copy(job, piece, slot + behind, source + behind, nbytes - behind)
    _record_trial(job, piece, IN, began)


@inner
def _reduce(job: NDArray, piece: int, first: int, end: int) -> None:
    """Reduce bytes [first, end) of one piece of the array over all ranks, in rank order, into the output array."""
    row, size, skip = carray(words_at(job[ROW]), ADDRESSES + job[SIZE] + 1), job[SIZE], piece * job[LENGTH] + first
    row[COUNT] = (end - first) // job[ITEMSIZE]
    for rank in range(size):
        row[ADDRESSES + rank] = _slot(job, rank, piece) + first
    row[ADDRESSES + job[ME]] = job[SOURCE] + skip
    row[ADDRESSES + size] = job[TARGET] + skip
    call(job[REDUCE], (job[ROW],))


@inner
def _reduce_part(job: NDArray, piece: int) -> None:
    """Reduce this rank's share of one piece of the array, and put the result in the bounce buffer for the others."""
    began = _now(job, piece)
    first, end = _start(job, piece, job[ME]), _start(job, piece, job[ME] + 1)
    _reduce(job, piece, first, end)
    result = job[TARGET] + piece * job[LENGTH] + first
    _copy(job, piece, _slot(job, job[ME], piece) + first, result, end - first)
    _record_trial(job, piece, REDUCE_PART, began)


@inner
def _copy_out(job: NDArray, piece: int) -> None:
    """Copy the other ranks' results for one piece of the array from their bounce buffers into the output array."""
    began = _now(job, piece)
    target = job[TARGET] + piece * job[LENGTH]
    for rank in range(job[SIZE]):
        if rank != job[ME]:
            first, end = _start(job, piece, rank), _start(job, piece, rank + 1)
            call(job[COPY], (target + first, _slot(job, rank, piece) + first, end - first))
    _record_trial(job, piece, OUT, began)


@inner
def _end(job: NDArray) -> None:
    """Mark the all-reduce whose state array is `job` as complete."""
    job[BEFORE] += job[PIECES]
    job[STAGE] = COMPLETE


@inner
def _job_at(address: int) -> NDArray[np.int64]:
    """Return the all-reduce's state array at `address`. Python passes an address faster than it passes an array."""
    size = carray(words_at(address), FLAGS)[SIZE]
    return carray(words_at(address), FLAGS + 2 * size)


@inner
def begin(address: int) -> None:
    """Start the all-reduce whose state array is at `address`: copy in the first data and enter the first barrier."""
    job = _job_at(address)
    job[STAGE], job[PASSED] = WAITING, 0
    set_goal(job)  # the slot index is derived from the goal
    if job[WHOLE]:
        call(job[COPY], (_slot(job, job[ME], 0), job[SOURCE], job[NBYTES]))
    else:
        _copy_in(job, 0)
        fence()
    raise_flag(job)


@inner
def advance(address: int, looks: int) -> int:
    """Advance the all-reduce whose state array is at `address`, polling each barrier at most `looks` times.

    Return DONE, or PENDING if a barrier is still incomplete.
    """
    job = _job_at(address)
    while job[STAGE] == WAITING:
        if not all_there(job, looks):
            return PENDING
        passed = job[PASSED]
        if job[WHOLE]:
            _reduce_whole(job)
            _end(job)
            return DONE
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
    """Start and advance the all-reduce whose state array is at `address`, and return the status from `advance`.

    Doing both in one compiled call saves overhead for small arrays.
    """
    begin(address)
    return advance(address, looks)
