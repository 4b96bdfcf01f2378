"""mpi4py's datatypes and notations for buffers, and the NaNs that stand for undefined contents."""

from __future__ import annotations

import operator
import sys
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.places import place_in
from hpcdist.functions.simulated.stubs import Imitation, require_simulated
from hpcdist.functions.simulated.world import current

BYTE = np.dtype(np.uint8)
NOTHING = np.empty(0, BYTE)
POISON = 0x7FF8_0000  # a quiet NaN as a float32, and twice over as a float64. Additions keep its lower bits.
MOST_REASONS = 1 << 16

_REASONS: dict[str, int] = {}


class Datatype(Imitation):
    """A predefined datatype."""

    def __init__(self, dtype: Any) -> None:
        self.dtype = np.dtype(dtype)
        self.size = self.extent = self.dtype.itemsize
        self.typechar = self.dtype.char

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Datatype) and self.dtype == other.dtype

    def __hash__(self) -> int:
        return hash(self.dtype)

    @classmethod
    def fromcode(cls, code: str) -> Datatype:
        """See `MPI.Datatype.fromcode`."""
        return cls(code)

    def Get_size(self) -> int:
        """See `MPI.Datatype.Get_size`."""
        return self.size

    def Free(self) -> None:
        """Do nothing."""


def _memory_of(buffer: Any, is_written: bool) -> NDArray:
    """Return a flat view of any object that mpi4py takes for a buffer."""
    require_simulated(buffer)
    if buffer is None:
        return NOTHING
    if isinstance(buffer, np.ndarray):
        array = np.asarray(buffer)
    else:
        array = np.from_dlpack(buffer) if hasattr(buffer, "__dlpack__") else np.asarray(memoryview(buffer))
    if not array.flags.forc:
        raise BufferError("the array is not contiguous")
    if is_written and not array.flags.writeable:
        raise BufferError("the array is read-only")
    return array.ravel("K")


def _parsed(message: Any, is_written: bool, pairs: Any) -> tuple[NDArray, Any, Any]:
    """Return the elements, the count and the displacement of a message. Only the types `pairs` hold both of those."""
    if not isinstance(message, list | tuple):
        return _memory_of(message, is_written), None, None
    if not 2 <= len(message) <= 4:
        raise ValueError("message: expecting 2 to 4 items")
    buffer, *layout = message
    elements = _memory_of(buffer, is_written)
    require_simulated(layout[-1])
    if len(layout) > 1 or isinstance(layout[0], Datatype | str):
        datatype = layout.pop()
        dtype = elements.dtype if datatype is None else np.dtype(getattr(datatype, "dtype", datatype))
        if not layout and elements.nbytes % dtype.itemsize:
            raise ValueError(
                f"message: cannot infer count, because {elements.size} elements of {elements.dtype} are no whole "
                f"number of {dtype}"
            )
        elements = elements.view(BYTE)[: elements.nbytes - elements.nbytes % dtype.itemsize].view(dtype)
    if len(layout) == 1 and isinstance(layout[0], pairs):
        layout = [*layout[0]]
    count, displacement = [*layout, None, None][:2]
    return elements, count, displacement


def _part(elements: NDArray, start: Any, count: Any) -> NDArray:
    start = operator.index(start)
    count = operator.index(count)
    if count < 0 or start < 0:
        raise ValueError(f"message: negative count {count} or displacement {start}")
    if count and start + count > elements.size:  # mpi4py does not check this
        place = place_in(sys._getframe())
        text = f"{current()} passes {start + count} elements of {elements.dtype} at {place}"
        current().fail(f"overrun {place}", f"{text}, but that array has room for only {elements.size}")
    return elements[start : start + count]


def elements_of(message: Any, is_written: bool = False) -> NDArray:
    """Return a flat view of the elements that a message in any of mpi4py's notations names."""
    if type(message) is np.ndarray and message.ndim == 1 and message.flags.carray:
        return message
    return blocks_of(message, 1, is_written)[0]


def blocks_of(message: Any, blocks: int, is_written: bool = False) -> list[NDArray]:
    """Return the equal parts of a message, as for `Allgather`."""
    elements, count, displacement = _parsed(message, is_written, (list, tuple))
    start = displacement or 0
    if count is None:
        count, remainder = divmod(elements.size - start, blocks)
        if remainder:
            raise ValueError(f"message: cannot infer count, because {blocks} ranks do not divide {elements.size}")
    return [_part(elements, start + block * count, count) for block in range(blocks)]


def vector_of(message: Any, blocks: int, is_written: bool = False) -> list[NDArray]:
    """Return the parts of a message with a count for each rank, as for `Allgatherv`."""
    elements, counts, starts = _parsed(message, is_written, (tuple,))
    if counts is None:
        counts = [elements.size // blocks + (block < elements.size % blocks) for block in range(blocks)]
    counts = [counts] * blocks if np.ndim(counts) == 0 else counts
    if starts is None:
        starts = [0, *accumulate(counts)][:-1]
    starts = [starts * block for block in range(blocks)] if np.ndim(starts) == 0 else starts
    if not len(counts) == len(starts) == blocks:
        raise ValueError(f"expecting {blocks} counts and displacements, got {len(counts)} and {len(starts)}")
    return [_part(elements, start, count) for start, count in zip(starts, counts, strict=True)]


def overlap(first: Sequence[NDArray], second: Sequence[NDArray]) -> bool:
    """Return whether any of the `first` contiguous arrays shares memory with one of the `second`."""
    return any(np.may_share_memory(one, other) for one in first for other in second)


def poison(array: NDArray, reason: str) -> None:
    """Fill a contiguous array with NaNs by which `reason_for` finds `reason`, even after additions."""
    raw = array.ravel("K").view(BYTE)
    number = _REASONS.setdefault(reason, len(_REASONS) % MOST_REASONS)
    raw[: raw.size - raw.size % 4].view(np.uint32)[:] = POISON | number


def reason_for(value: np.float32) -> str:
    """Return the reason with which a NaN was written by `poison`, or ""."""
    bits = int(value.view(np.uint32)) & 0x7FFF_FFFF
    return next((reason for reason, number in _REASONS.items() if POISON | number == bits), "")
