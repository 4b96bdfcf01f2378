"""Numba-compiled loops of the stages in `shared`."""

from __future__ import annotations

from hpcdist.executor.compiled import DONE, PENDING, POSITION
from hpcdist.executor.intranode import bounce_job
from hpcdist.executor.intranode.bounce_layout import HEAD, PIECE, SLOTS, SMALL
from hpcdist.executor.intranode.bounce_loops import advance, begin
from hpcdist.executor.unbound.chunk_loops import chunk_start
from hpcdist.executor.unbound.shared import (
    CHUNK,
    FIRST_ROW,
    IN_LANE,
    JOB,
    KEPT,
    LANE,
    LANES,
    LARGE_SLOTS,
    RECEIVES,
    REDUCE,
    REDUCED,
    REDUCED_LANE,
    REDUCTION,
    ROW,
    SENDER,
    SENDS,
    SMALL_SLOT,
)
from hpcdist.executor.unbound.state import (
    BARRIER,
    CHECK_HEADER,
    CHUNKS,
    DIFFERENT,
    ELEMENTS,
    IDENTITY,
    INVALID,
    ITEMSIZE,
    KEY,
    LARGEST,
    OPERAND,
    PROCESSES,
    READER,
    SOURCE,
    SOURCE_STARTS,
    TARGET,
    TARGET_STARTS,
    UNREADABLE,
    VECTORS,
)
from hpcdist.kernels.copy_loops import copy
from hpcdist.kernels.in_order import ADDRESSES, COUNT
from hpcdist.kernels.native import call, inner, words_at
from hpcdist.transport.barrier_flags import BEFORE_YIELD, FLAGS, GOAL, ME, SIZE
from hpcdist.transport.barrier_loops import all_there, job_at, raise_flag, set_goal

YIELDS = 16  # polls that yield the core, before control returns to Python so that MPI can make progress
LARGEST_READ = 1 << 30  # bytes per system call
UNLIMITED = 1 << 62  # a piece length that takes a whole chunk


@inner
def _header(barrier: int, rank: int, turn: int) -> int:
    """Return the address of the small slot of `rank` that barrier number `turn` protects."""
    return words_at(barrier)[FLAGS + rank] + HEAD + turn % SLOTS * SMALL_SLOT


@inner
def _lane(address: int, table: int, rank: int, turn: int, lane: int, length: int) -> int:
    """Return the address of a lane of `length` bytes, in the slot of `rank` that barrier number `turn` protects."""
    barrier = words_at(address)[BARRIER]
    if words_at(table)[LANES] * length <= SMALL:
        return _header(barrier, rank, turn) + CHECK_HEADER + lane * length
    return words_at(barrier)[FLAGS + rank] + LARGE_SLOTS + turn % SLOTS * PIECE + lane * length


@inner
def _piece(address: int, table: int, starts: int, chunk: int, piece: int, length: int) -> tuple[int, int]:
    """Return the byte offset in the array and the size of a piece of `chunk`. The size is negative past its end."""
    stage = words_at(table)
    first = chunk_start(address, starts, chunk, stage[CHUNKS]) * stage[ITEMSIZE] + piece * length
    return first, min(length, chunk_start(address, starts, chunk + 1, stage[CHUNKS]) * stage[ITEMSIZE] - first)


@inner
def _stamp(address: int, table: int) -> None:
    """Write the call's identity into the small slot that the next barrier protects."""
    state = words_at(address)
    job = job_at(state[BARRIER])
    set_goal(job)
    header = words_at(_header(state[BARRIER], job[ME], job[GOAL]))
    header[0], header[1] = words_at(table)[IDENTITY], state[KEY]


@inner
def _publish(address: int, table: int, piece: int, length: int) -> None:
    """Copy one piece of each outgoing chunk into this rank's next slot, and enter the barrier that protects it."""
    state = words_at(address)
    job = job_at(state[BARRIER])
    set_goal(job)
    for number in range(words_at(table)[SENDS]):
        row = words_at(table + 8 * (FIRST_ROW + ROW * number))
        first, nbytes = _piece(address, table, SOURCE_STARTS, row[CHUNK], piece, length)
        if nbytes > 0:
            copy(_lane(address, table, job[ME], job[GOAL], row[IN_LANE], length), state[SOURCE] + first, nbytes)
    raise_flag(job)


@inner
def _consume(address: int, table: int, piece: int, length: int, turn: int) -> None:
    """Copy or reduce one piece of each incoming chunk, from the slots that barrier number `turn` protects."""
    state, stage = words_at(address), words_at(table)
    for number in range(stage[SENDS], stage[SENDS] + stage[RECEIVES]):
        row = words_at(table + 8 * (FIRST_ROW + ROW * number))
        first, nbytes = _piece(address, table, TARGET_STARTS, row[CHUNK], piece, length)
        if nbytes > 0:
            copy(state[TARGET] + first, _lane(address, table, row[SENDER], turn, row[IN_LANE], length), nbytes)
    if stage[REDUCED] < 0:
        return
    first, nbytes = _piece(address, table, TARGET_STARTS, stage[REDUCED], piece, length)
    if nbytes > 0:
        reduction, job = words_at(stage[REDUCTION]), words_at(state[BARRIER])
        for rank in range(job[SIZE]):
            reduction[ADDRESSES + rank] = _lane(address, table, rank, turn, stage[REDUCED_LANE], length)
        reduction[ADDRESSES + job[ME]] = state[SOURCE] + first
        reduction[ADDRESSES + job[SIZE]] = state[TARGET] + first
        reduction[COUNT] = nbytes // stage[OPERAND]
        call(stage[REDUCE], (stage[REDUCTION],))


@inner
def _keep(address: int, table: int) -> None:
    """Copy the chunk that this rank both supplies and gets, unless the call works in place."""
    state, chunk = words_at(address), words_at(table)[KEPT]
    if chunk >= 0:
        source, nbytes = _piece(address, table, SOURCE_STARTS, chunk, 0, UNLIMITED)
        target = _piece(address, table, TARGET_STARTS, chunk, 0, UNLIMITED)[0]
        if state[TARGET] + target != state[SOURCE] + source:
            copy(state[TARGET] + target, state[SOURCE] + source, nbytes)


@inner
def _is_same_call(address: int, table: int, turn: int) -> bool:
    state, identity = words_at(address), words_at(table)[IDENTITY]
    for rank in range(words_at(state[BARRIER])[SIZE]):
        header = words_at(_header(state[BARRIER], rank, turn))
        if header[0] != identity or header[1] != state[KEY]:
            return False
    return identity != INVALID


def direct(address: int, table: int) -> int:
    """Start or continue the `DirectStage` at `table` with the state at `address`, and return a code of `state`.

    The state's position is the number of pieces that this rank has published.
    """
    state, stage = words_at(address), words_at(table)
    job = job_at(state[BARRIER])
    largest = state[LARGEST] if state[TARGET_STARTS] else (state[ELEMENTS] + stage[CHUNKS] - 1) // stage[CHUNKS]
    largest *= stage[ITEMSIZE] * (stage[SENDS] + stage[RECEIVES] > 0 or stage[REDUCED] >= 0)
    length = min(stage[LANE], (largest + CHECK_HEADER - 1) // CHECK_HEADER * CHECK_HEADER)
    if state[POSITION] == 0:
        _stamp(address, table)
        _publish(address, table, 0, length)
        state[POSITION] = 1
    while all_there(job, job[BEFORE_YIELD] + YIELDS):
        piece, turn = state[POSITION] - 1, job[GOAL]
        if piece == 0 and not _is_same_call(address, table, turn):
            return DIFFERENT
        is_last = (piece + 1) * length >= largest
        if not is_last:
            _publish(address, table, piece + 1, length)
            state[POSITION] += 1
        _consume(address, table, piece, length, turn)
        if is_last:
            _keep(address, table)
            return DONE
    return PENDING


@inner
def _read(address: int, rank: int, target: int, source: int, nbytes: int) -> bool:
    """Copy `nbytes` bytes from the address `source` in the process of `rank`, and return whether that worked."""
    state, at = words_at(address), address + 8 * VECTORS
    vectors, process = words_at(at), words_at(state[PROCESSES])[rank]
    for done in range(0, nbytes, LARGEST_READ):
        vectors[0], vectors[2] = target + done, source + done
        vectors[1] = vectors[3] = min(LARGEST_READ, nbytes - done)
        if call(state[READER], (process, at, 1, at + 16, 1, 0)) != vectors[1]:
            return False
    return True


@inner
def _offered(address: int, table: int, rank: int, turn: int, lane: int) -> int:
    """Return the address of the chunk that `rank` offers in `lane`, in that rank's process."""
    return words_at(_lane(address, table, rank, turn, lane, 8))[0]


@inner
def _read_and_reduce(address: int, table: int, turn: int) -> bool:
    """Reduce a chunk from the arrays of all ranks, reading them piece by piece into this rank's idle large slots."""
    state, stage = words_at(address), words_at(table)
    reduction, job = words_at(stage[REDUCTION]), words_at(state[BARRIER])
    length = PIECE // job[SIZE] // CHECK_HEADER * CHECK_HEADER
    spare = job[FLAGS + job[ME]] + LARGE_SLOTS + (turn + 1) % SLOTS * PIECE  # this slot holds no addresses
    first, total = _piece(address, table, TARGET_STARTS, stage[REDUCED], 0, UNLIMITED)
    for piece in range((total + length - 1) // length):  # a variable step would need Numba's exception support
        done = piece * length
        nbytes = min(length, total - done)
        for rank in range(job[SIZE]):
            reduction[ADDRESSES + rank] = copied = spare + rank * length
            if rank == job[ME]:
                reduction[ADDRESSES + rank] = state[SOURCE] + first + done
            elif not _read(
                address, rank, copied, _offered(address, table, rank, turn, stage[REDUCED_LANE]) + done, nbytes
            ):
                return False
        reduction[ADDRESSES + job[SIZE]] = state[TARGET] + first + done
        reduction[COUNT] = nbytes // stage[OPERAND]
        call(stage[REDUCE], (stage[REDUCTION],))
    return True


def single_copy(address: int, table: int) -> int:
    """Like `direct`, but read the other ranks' arrays. The state's position is the number of barriers entered."""
    state, stage = words_at(address), words_at(table)
    job = job_at(state[BARRIER])
    if state[POSITION] == 0:
        _stamp(address, table)
        for number in range(stage[SENDS]):
            row = words_at(table + 8 * (FIRST_ROW + ROW * number))
            first = _piece(address, table, SOURCE_STARTS, row[CHUNK], 0, UNLIMITED)[0]
            words_at(_lane(address, table, job[ME], job[GOAL], row[IN_LANE], 8))[0] = state[SOURCE] + first
        raise_flag(job)
        state[POSITION] = 1
    if state[POSITION] == 1:
        if not all_there(job, job[BEFORE_YIELD] + YIELDS):
            return PENDING
        if not _is_same_call(address, table, job[GOAL]):
            return DIFFERENT
        for number in range(stage[SENDS], stage[SENDS] + stage[RECEIVES]):
            row = words_at(table + 8 * (FIRST_ROW + ROW * number))
            first, nbytes = _piece(address, table, TARGET_STARTS, row[CHUNK], 0, UNLIMITED)
            source = _offered(address, table, row[SENDER], job[GOAL], row[IN_LANE])
            if not _read(address, row[SENDER], state[TARGET] + first, source, nbytes):
                return UNREADABLE
        if stage[REDUCED] >= 0 and not _read_and_reduce(address, table, job[GOAL]):
            return UNREADABLE
        raise_flag(job)
        state[POSITION] = 2
        _keep(address, table)
    return DONE if all_there(job, job[BEFORE_YIELD] + YIELDS) else PENDING


def two_shot(address: int, table: int) -> int:
    """Start or continue the `TwoShotStage` at `table` with the state at `address`, and return DONE or PENDING."""
    state, stage = words_at(address), words_at(table)
    job = words_at(stage[JOB])
    if state[POSITION] == 0:
        nbytes = state[ELEMENTS] * stage[ITEMSIZE]
        job[bounce_job.SOURCE], job[bounce_job.TARGET] = state[SOURCE], state[TARGET]
        job[bounce_job.NBYTES], job[bounce_job.PIECES] = nbytes, (nbytes + PIECE - 1) // PIECE
        begin(stage[JOB])
    done = advance(stage[JOB], job[BEFORE_YIELD] + YIELDS) == bounce_job.DONE
    state[POSITION] = 1 + job[bounce_job.PASSED]
    return DONE if done else PENDING
