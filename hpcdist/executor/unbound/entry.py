"""The compiled entry of blocking calls: a table with which `entry_loops` validates arrays and finds their program.

Reading an array's address, shape and flags through Python takes longer than a small all-reduce. Compiled code reads
them from the array object itself. It accepts only plain, contiguous, aligned NumPy arrays with consistent sizes, and
refuses everything else, which Python code then converts or reports.
"""

from __future__ import annotations

import ctypes
from enum import IntEnum
from functools import cache
from typing import NamedTuple

import numpy as np

from hpcdist.device.buffers import address_of
from hpcdist.transport.shared_memory import Memory


class Holds(IntEnum):
    """The elements of a collective's whole array that an argument holds on this rank."""

    NOTHING = 0  # the argument is ignored
    WHOLE = 1
    PART = 2  # this rank's chunk


class Form(NamedTuple):
    """The roles of this rank's two array arguments in a blocking call.

    Attributes:
        buffer: The elements that `buffer` holds.
        out: The elements that `out` holds.
        in_place: Whether the result is written to `buffer`.
        even: Whether all chunks must have the same size, unless the caller passes counts.
    """

    buffer: Holds
    out: Holds
    in_place: bool = False
    even: bool = False


# The words of an entry. One row per size class follows: its smallest count, its largest count, and its first stage.
STATE, ARRAY_TYPE, SHARED_TYPE, RANK, SIZE, ELEMENT, BUFFER_HOLDS, OUT_HOLDS, IN_PLACE, EVEN = range(10)
ZERO_COPY_FROM, CLASSES, FIRST_CLASS = range(10, 13)
CLASS_WORDS = 3

# Word offsets in `PyObject` and in NumPy's `PyArrayObject`. Two of the fields are C ints.
TYPE = object.__basicsize__ // 8 - 1
DATA, NDIM, SHAPE, BASE, DESCR, FLAGS = (TYPE + field for field in (1, 2, 3, 5, 6, 7))
CONTIGUOUS_AND_ALIGNED, WRITABLE = 0x101, 0x400


@cache
def check_array_layout() -> None:
    """Raise ImportError unless NumPy's array objects have the layout that compiled code assumes."""
    array = np.empty((3, 5), np.float32)[1:]
    words = (ctypes.c_int64 * (FLAGS + 1)).from_address(id(array))
    ndim, flags = (ctypes.c_int.from_address(id(array) + 8 * field).value for field in (NDIM, FLAGS))
    found = words[TYPE], words[DATA], ndim, words[BASE], words[DESCR], flags
    if found != (id(np.ndarray), address_of(array), 2, id(array.base), id(array.dtype), array.flags.num):
        raise ImportError(f"the arrays of NumPy {np.__version__} are not laid out as in ndarraytypes.h of NumPy 2")


class Entry:
    """The programs that exist so far for one combination of collective, dtype, operator, algorithm and root.

    Attributes:
        address: Address of the table. It changes when a size class is added.
    """

    def __init__(self, state: int, rank: int, size: int, itemsize: int, form: Form, zero_copy_from: int) -> None:
        """Create an entry without programs, for the state at the address `state`.

        Arrays in shared memory are refused from `zero_copy_from` elements up, so that they can run a zero-copy plan.
        """
        self._words = [state, id(np.ndarray), id(Memory), rank, size, itemsize, *form, zero_copy_from]
        self._classes: set[tuple[int, int, int]] = set()
        self._table = np.empty(0, np.int64)
        self.address = 0

    def add(self, smallest: int, largest: int, stage: int) -> None:
        """Let arrays of `smallest` to `largest` elements run the program that starts at the address `stage`."""
        if (smallest, largest, stage) not in self._classes:
            self._classes.add((smallest, largest, stage))
            rows = [word for row in sorted(self._classes) for word in row]
            self._table = np.array([*self._words, len(self._classes), *rows], np.int64)
            self.address = address_of(self._table)
