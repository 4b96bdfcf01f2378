"""Numba-compiled functions that start and continue blocking calls. See `entry` and `state` for their tables."""

from __future__ import annotations

import numpy as np

from hpcdist.executor.compiled import DONE, POSITION
from hpcdist.executor.unbound.entry import (
    ARRAY_TYPE,
    BASE,
    BUFFER_HOLDS,
    CLASS_WORDS,
    CLASSES,
    CONTIGUOUS_AND_ALIGNED,
    DATA,
    DESCR,
    ELEMENT,
    EVEN,
    FIRST_CLASS,
    FLAGS,
    IN_PLACE,
    NDIM,
    OUT_HOLDS,
    RANK,
    SHAPE,
    SHARED_TYPE,
    SIZE,
    STATE,
    TYPE,
    WRITABLE,
    ZERO_COPY_FROM,
    Holds,
)
from hpcdist.executor.unbound.state import (
    DIFFERENT,
    ELEMENTS,
    KEY,
    NEXT,
    REFUSED,
    RUN,
    RUNS,
    SOURCE,
    SOURCE_STARTS,
    STAGE,
    TARGET,
    TARGET_STARTS,
)
from hpcdist.kernels.native import call, elements_at, inner, words_at

NOTHING, WHOLE, PART = map(int, Holds)


@inner
def resume(address: int) -> int:
    """Continue the call whose state is at `address` until it ends or has to wait, and return a code of `state`."""
    state = words_at(address)
    while state[STAGE]:
        stage = words_at(state[STAGE])
        code = call(stage[RUN], (address, state[STAGE]))
        if code == DIFFERENT:
            state[STAGE] = 0
        if code != DONE:
            return code
        state[POSITION], state[STAGE] = 0, stage[NEXT]
    return DONE


@inner
def _int_field(array: int, field: int) -> int:
    return elements_at(array + 8 * field, np.int32(0))[0]


@inner
def _size(table: int, array: int, writable: int) -> int:
    """Return the number of elements of the Python object at `array`, or -1 if it is not a suitable NumPy array."""
    entry, fields = words_at(table), words_at(array)
    wanted = CONTIGUOUS_AND_ALIGNED | (WRITABLE if writable else 0)
    if fields[TYPE] != entry[ARRAY_TYPE] or _int_field(array, FLAGS) & wanted != wanted:
        return -1
    size = 1
    for axis in range(_int_field(array, NDIM)):
        size *= words_at(fields[SHAPE])[axis]
    if size >= entry[ZERO_COPY_FROM]:
        while fields[TYPE] == entry[ARRAY_TYPE] and fields[BASE]:  # as in `shared_memory.memory_of`
            fields = words_at(fields[BASE])
    return -1 if fields[TYPE] == entry[SHARED_TYPE] else size


@inner
def _same_shape(one: int, other: int) -> bool:
    same = _int_field(one, NDIM) == _int_field(other, NDIM)
    for axis in range(_int_field(one, NDIM) if same else 0):
        same &= words_at(words_at(one)[SHAPE])[axis] == words_at(words_at(other)[SHAPE])[axis]
    return same


def enter(table: int, buffer: int, out: int) -> int:
    """Start a call on the Python objects at the addresses `buffer` and `out`, using the `Entry` at `table`.

    Return REFUSED if the arrays need conversion, are invalid, or have no program yet. Otherwise act like `resume`.
    """
    entry = words_at(table)
    state, buffer_holds, out_holds = words_at(entry[STATE]), entry[BUFFER_HOLDS], entry[OUT_HOLDS]
    buffer_size = _size(table, buffer, entry[IN_PLACE]) if buffer_holds else 0
    out_size = _size(table, out, 1) if out_holds else 0
    if state[STAGE] or buffer_size < 0 or out_size < 0:
        return REFUSED
    size, itemsize = entry[SIZE], entry[ELEMENT]
    count = (
        buffer_size if buffer_holds == WHOLE else out_size if out_holds == WHOLE else (buffer_size + out_size) * size
    )
    first = count * entry[RANK] // size
    own = count * (entry[RANK] + 1) // size - first
    if (entry[EVEN] and count % size) or (buffer_holds == PART and buffer_size != own):
        return REFUSED
    if out_holds == PART and out_size != own:
        return REFUSED
    source = words_at(buffer)[DATA] - (first * itemsize if buffer_holds == PART else 0) if buffer_holds else 0
    target = words_at(out)[DATA] - (first * itemsize if out_holds == PART else 0) if out_holds else source
    if buffer_holds and out_holds:
        one, other = words_at(buffer), words_at(out)
        overlap = one[DATA] < other[DATA] + out_size * itemsize and other[DATA] < one[DATA] + buffer_size * itemsize
        if one[DESCR] != other[DESCR] or (overlap and (buffer_holds == out_holds or source != target)):
            return REFUSED
        if buffer_holds == out_holds and not _same_shape(buffer, out):
            return REFUSED
    for number in range(entry[CLASSES]):
        row = words_at(table + 8 * (FIRST_CLASS + CLASS_WORDS * number))
        if row[0] <= count <= row[1]:
            state[SOURCE], state[TARGET] = source if buffer_holds else target, target
            state[ELEMENTS] = state[KEY] = count
            state[SOURCE_STARTS] = state[TARGET_STARTS] = state[POSITION] = 0
            state[RUNS] += 1
            state[STAGE] = row[2]
            return resume(entry[STATE])
    return REFUSED
