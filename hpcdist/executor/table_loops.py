"""Numba-compiled loop that executes a rank's sends, receives and reductions, encoded as a table of integers."""

from __future__ import annotations

from typing import Any

from numba import carray, types

from hpcdist.executor.compiled import (
    BARRIER_STARTS,
    BARRIER_WAITS,
    BYTE,
    CALLS,
    COPIES,
    COUNT,
    DONE,
    FLAG,
    GET_COUNT,
    HEAD,
    ISEND,
    LOOKING,
    NANOSECONDS,
    PATIENCE,
    PENDING,
    POSITION,
    REDUCES,
    ROW,
    SECONDS,
    SENDS,
    SINCE,
    SPINNING,
    START,
    STARTS,
    STATUS,
    TEST,
    WAITS,
    WRONG_LENGTH,
)
from hpcdist.kernels.copy_loops import copy
from hpcdist.kernels.native import call, inner, words_at
from hpcdist.transport.barrier_flags import MAX_POLLS
from hpcdist.transport.barrier_loops import all_there, job_at, raise_flag

MONOTONIC = 1  # CLOCK_MONOTONIC on Linux

_sched_yield: Any = types.ExternalFunction("sched_yield", types.int32())
_clock_gettime: Any = types.ExternalFunction("clock_gettime", types.int32(types.int32, types.CPointer(types.int64)))


@inner
def _is_late(table: int) -> bool:
    """Return whether an MPI request has been polled for so long that Python should get to handle signals.

    Also yields the CPU once the wait has exceeded the configured spin time.
    """
    head = carray(words_at(table), HEAD)
    _clock_gettime(MONOTONIC, words_at(table + 8 * SECONDS))
    now = head[SECONDS] * 1_000_000_000 + head[NANOSECONDS]
    if head[SINCE] == 0:
        head[SINCE] = now
    waited = now - head[SINCE]
    if waited >= head[SPINNING]:
        _sched_yield()
    return waited > head[PATIENCE]


@inner
def wait_for(table: int, request: int, due: int, block: int) -> int:
    """Poll a request with MPI_Test until it completes. For a receive, check that `due` bytes arrived."""
    head = carray(words_at(table), HEAD)
    head[FLAG] = head[COUNT] = polls = 0
    while True:
        code = call(head[TEST], (request, table + 8 * FLAG, head[STATUS]))
        if code != 0:
            return code
        if head[FLAG] != 0:
            break
        polls += 1
        if not block or (polls % head[LOOKING] == 0 and _is_late(table)):
            return PENDING
    if due < 0:
        return DONE
    call(head[GET_COUNT], (head[STATUS], head[BYTE], table + 8 * COUNT))
    return DONE if head[COUNT] == due else WRONG_LENGTH


def advance(table: int, block: int) -> int:
    """Execute a rank's remaining operations, encoded as an integer table at address `table`, then rewind the table.

    If `block` is 0, stop at the first call that would block. Return DONE, PENDING, WRONG_LENGTH or an MPI error code.
    """
    head = carray(words_at(table), HEAD)
    head[SINCE] = 0
    for position in range(head[POSITION], head[CALLS]):
        head[POSITION] = position
        address = table + 8 * (HEAD + ROW * position)
        row = carray(words_at(address), ROW)
        code = 0
        if row[0] == STARTS:
            code = call(head[START], (row[1],))
        elif row[0] == SENDS:
            code = call(head[ISEND], (row[2], row[3], row[4], row[5], row[6], row[7], row[1]))
        elif row[0] == WAITS:
            code = wait_for(table, row[1], row[2], block)
        elif row[0] == COPIES:
            copy(row[3], row[2], row[1])
        elif row[0] == REDUCES:
            call(row[1], (row[2],))
        elif row[0] == BARRIER_STARTS:
            raise_flag(job_at(row[1]))
        elif row[0] == BARRIER_WAITS:
            code = DONE if all_there(job_at(row[1]), MAX_POLLS if block else 1) else PENDING
        else:
            call(row[8], (address + 8 * 2, address + 8 * 1, address + 8 * 5, row[9]))
        if code != 0:
            return code
    head[POSITION] = 0
    return DONE
