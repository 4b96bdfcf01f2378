"""Numba-compiled interpreter of a `MessageStage`. `message_python` is its plain Python twin."""

from __future__ import annotations

from hpcdist.executor.compiled import BYTE, DONE, ISEND, POSITION, SINCE
from hpcdist.executor.table_loops import wait_for
from hpcdist.executor.unbound.chunk_loops import chunk_start
from hpcdist.executor.unbound.messages import (
    ACTION,
    ARRAYS,
    CAPACITY,
    DATA,
    DIVISION_CODE,
    DIVISION_ROW,
    EXTENT,
    FIRST_ROW,
    INBOX_OFFSET,
    LEFT,
    LENGTH,
    LOOP,
    MAX_RIDING,
    NBYTES,
    PEER,
    PER_CHUNK,
    REQUEST,
    RIGHT,
    ROW,
    ROWS,
    STARTED,
    STEPS,
    UNITS,
    WRITTEN,
)
from hpcdist.executor.unbound.state import (
    CHECK_HEADER,
    CHUNKS,
    COMM,
    DIFFERENT,
    IDENTITY,
    INVALID,
    IRECV,
    ITEMSIZE,
    KEY,
    OPERAND,
    RECEIVED_CHECK,
    SCRATCH,
    SENT_CHECK,
    SOURCE,
    SOURCE_STARTS,
    TAG,
    TARGET,
    TARGET_STARTS,
)
from hpcdist.kernels.copy_loops import copy, zero
from hpcdist.kernels.in_order import ADDRESSES, COUNT
from hpcdist.kernels.native import call, inner, words_at
from hpcdist.schedule.unbound import Action, Region

# Plain integers compile much faster than members of an enumeration.
SEND, RECEIVE, WAIT, COPY, COMBINE, DIVIDE, ZERO, STAMP, SEND_CHECK, RECEIVE_CHECK = map(int, list(Action)[:10])
MERGE_BEFORE, MERGE_AFTER, ADOPT, VERDICT = map(int, list(Action)[10:])
IN_SOURCE, IN_TARGET, IN_WORK, IN_CHECK, IN_INBOX = map(int, Region)


@inner
def _offset(address: int, table: int, region: int, unit: int) -> int:
    """Return the byte offset of `unit` in a region that has the layout of the whole array."""
    stage = words_at(table)
    starts = SOURCE_STARTS if region == IN_SOURCE else TARGET_STARTS
    chunk, index = unit // stage[PER_CHUNK], unit % stage[PER_CHUNK]
    start = chunk_start(address, starts, chunk, stage[CHUNKS])
    if index:
        start = min(start + index * stage[CAPACITY], chunk_start(address, starts, chunk + 1, stage[CHUNKS]))
    return start * stage[ITEMSIZE]


@inner
def _address(address: int, table: int, place: int) -> int:
    """Return the memory address of the place whose two words are at the address `place`."""
    state, stage = words_at(address), words_at(table)
    region, unit = words_at(place)[0], words_at(place)[1]
    if region == IN_INBOX:
        return state[SCRATCH] + stage[INBOX_OFFSET] + unit * stage[CAPACITY] * stage[ITEMSIZE]
    if region == IN_SOURCE:
        base = state[SOURCE]
    elif region == IN_TARGET:
        base = state[TARGET]
    else:
        base = state[SCRATCH] if region == IN_WORK else state[SENT_CHECK] + CHECK_HEADER
    return base + _offset(address, table, region, unit)


@inner
def _combine(table: int, left: int, right: int, out: int, nbytes: int) -> None:
    stage = words_at(table)
    stage[ARRAYS], stage[ARRAYS + 1], stage[ARRAYS + 2] = left, right, out
    stage[LENGTH] = nbytes // stage[OPERAND]
    call(stage[LOOP], (table + 8 * ARRAYS, table + 8 * LENGTH, table + 8 * STEPS, stage[DATA]))


@inner
def _start(address: int, function: int, at: int, memory: int, nbytes: int) -> int:
    """Call MPI_Isend or MPI_Irecv for the row at the address `at`."""
    state, row = words_at(address), words_at(at)
    row[NBYTES] = nbytes
    return call(state[function], (memory, nbytes, state[BYTE], row[PEER], state[TAG], state[COMM], at + 8 * REQUEST))


@inner
def _move_data(address: int, table: int, at: int, nbytes: int) -> int:
    """Execute the row at the address `at`, which sends, receives or computes `nbytes` bytes of the array."""
    row = words_at(at)
    action, target = row[ACTION], _address(address, table, at + 8 * WRITTEN)
    if action in (SEND, RECEIVE):
        return _start(address, ISEND if action == SEND else IRECV, at, target, nbytes)
    source = _address(address, table, at + 8 * LEFT)
    if action == COMBINE:
        _combine(table, source, _address(address, table, at + 8 * RIGHT), target, nbytes)
    elif action == DIVIDE:
        division = words_at(row[DIVISION_ROW])
        division[COUNT] = nbytes // words_at(table)[OPERAND]
        division[ADDRESSES], division[ADDRESSES + 1] = source, target
        call(row[DIVISION_CODE], (row[DIVISION_ROW],))
    elif action == ZERO:
        zero(target, nbytes)
    elif source != target:
        copy(target, source, nbytes)
    return DONE


@inner
def _check(address: int, table: int, at: int, nbytes: int) -> int:
    """Execute the row at the address `at`, which belongs to a same-call check with a payload of `nbytes` bytes."""
    state, action = words_at(address), words_at(at)[ACTION]
    mine, theirs = words_at(state[SENT_CHECK]), words_at(state[RECEIVED_CHECK])
    own_payload, payload = state[SENT_CHECK] + CHECK_HEADER, state[RECEIVED_CHECK] + CHECK_HEADER
    if action == STAMP:
        mine[0], mine[1] = words_at(table)[IDENTITY], state[KEY]
    elif action == SEND_CHECK:
        return _start(address, ISEND, at, state[SENT_CHECK], CHECK_HEADER + nbytes)
    elif action == RECEIVE_CHECK:
        return _start(address, IRECV, at, state[RECEIVED_CHECK], CHECK_HEADER + MAX_RIDING)
    elif action == VERDICT:
        return DIFFERENT if mine[0] == INVALID else DONE
    elif mine[0] != theirs[0] or mine[1] != theirs[1]:
        mine[0] = INVALID
    elif mine[0] != INVALID and nbytes:
        if action == ADOPT:
            copy(own_payload, payload, nbytes)
        elif action == MERGE_BEFORE:
            _combine(table, payload, own_payload, own_payload, nbytes)
        else:
            _combine(table, own_payload, payload, own_payload, nbytes)
    return DONE


def run(address: int, table: int) -> int:
    """Execute the remaining rows of the stage at `table` with the state at `address`, and return a code of `state`."""
    state, stage = words_at(address), words_at(table)
    state[SINCE] = 0
    for position in range(state[POSITION], stage[ROWS]):
        state[POSITION] = position
        at = table + 8 * (FIRST_ROW + ROW * position)
        row, code = words_at(at), DONE
        if row[ACTION] == WAIT:
            start = table + 8 * (FIRST_ROW + ROW * row[STARTED])
            message = words_at(start)
            if message[NBYTES]:
                code = wait_for(address, start + 8 * REQUEST, message[NBYTES] if message[ACTION] == RECEIVE else -1, 1)
        else:
            region, unit = row[EXTENT], row[EXTENT + 1]
            nbytes = _offset(address, table, region, unit + row[UNITS]) - _offset(address, table, region, unit)
            row[NBYTES] = 0
            if row[ACTION] >= STAMP:
                code = _check(address, table, at, nbytes)
            elif nbytes:
                code = _move_data(address, table, at, nbytes)
        if code != DONE:
            return code
    return DONE
