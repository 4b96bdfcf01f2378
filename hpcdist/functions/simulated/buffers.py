"""mpi4py's notations for buffers, the memory that they name, and the NaNs that stand for undefined contents."""

from __future__ import annotations

import operator
import sys
from collections.abc import Sequence
from functools import cached_property
from itertools import accumulate
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.places import place_in
from hpcdist.functions.simulated.datatypes import BYTE, TYPEDICT, Datatype, Layout, layout_of
from hpcdist.functions.simulated.handles import MpiError
from hpcdist.functions.simulated.stubs import require_simulated
from hpcdist.functions.simulated.world import current, unsupported

NUMBERS = {np.dtype(code) for code in "?bBhHiIlLqQefdgFDG"}
POISON = 0x7FF8_0000  # a quiet NaN as a float32, and twice over as a float64. Additions keep its lower bits.
MOST_REASONS = 1 << 16

_REASONS: dict[str, int] = {}


class Scattered:
    """The elements of `dtype` that start at the bytes `offsets` of `memory`. It is read and written like an array."""

    def __init__(self, memory: NDArray, offsets: NDArray[np.int64], dtype: np.dtype) -> None:
        self._at_each_byte: NDArray = np.ndarray(memory.size - dtype.itemsize + 1, dtype, memory, strides=(1,))
        self.memory = memory
        self.offsets = offsets
        self.dtype = dtype
        self.nbytes = offsets.size * dtype.itemsize

    def __getitem__(self, everything: Any) -> NDArray:
        return self._at_each_byte[self.offsets]

    def __setitem__(self, everything: Any, values: NDArray) -> None:
        self._at_each_byte[self.offsets] = values

    def copy(self) -> NDArray:
        """Return the elements as a contiguous array."""
        return self[...]

    @cached_property
    def addresses(self) -> NDArray[np.int64]:
        """Those of the elements, in increasing order."""
        return np.sort(self.offsets, kind="stable") + self._at_each_byte.ctypes.data


Region = NDArray | Scattered  # an array is flat and contiguous


def _memory_of(buffer: Any, is_written: bool) -> NDArray:
    """Return a flat view of any object that mpi4py takes for a buffer."""
    require_simulated(buffer)
    if isinstance(buffer, np.ndarray):
        array = np.asarray(buffer)
    else:
        array = np.from_dlpack(buffer) if hasattr(buffer, "__dlpack__") else np.asarray(memoryview(buffer))
    if not array.flags.forc:
        raise BufferError("the array is not contiguous")
    if is_written and not array.flags.writeable:
        raise BufferError("the array is read-only")
    return array.ravel("K")


def _parsed(message: Any, is_written: bool, pairs: Any) -> tuple[NDArray, Layout, Any, Any]:
    """Return a message's bytes, layout, count and displacement. Only the types `pairs` hold both of the last two."""
    if message is None:
        raise TypeError("message: expecting buffer or list/tuple, got None; an empty message is [None, 0, MPI.BYTE]")
    if not isinstance(message, list | tuple):
        message = message, None
    if not 2 <= len(message) <= 4:
        raise ValueError("message: expecting 2 to 4 items")
    buffer, *items = message
    require_simulated(items[-1])
    datatype = items.pop() if len(items) > 1 or isinstance(items[0], Datatype | str) else None
    memory = np.zeros(0, BYTE) if buffer is None else _memory_of(buffer, is_written)
    if datatype is None and buffer is not None:
        if not memory.dtype.isnative:
            raise BufferError(f"{memory.dtype} has a non-native byte order")
        datatype = memory.dtype.str[1:]
    require_simulated(datatype)
    if not isinstance(datatype, Datatype) and datatype not in TYPEDICT:
        raise KeyError(f"cannot map {datatype!r} to MPI datatype")
    layout = layout_of(TYPEDICT[datatype] if isinstance(datatype, str) else datatype)
    if not layout.is_committed:
        raise MpiError("MPI_ERR_TYPE: the datatype has not been committed; call its Commit()")
    if len(items) == 1 and isinstance(items[0], pairs):
        count, displacement = items[0]
    else:
        count, displacement = [*items, None, None][:2]
    return memory.view(BYTE), layout, count, displacement


def _inferred_count(nbytes: int, layout: Layout) -> int:
    if nbytes and (layout.extent <= 0 or nbytes % layout.extent):
        raise ValueError(
            f"message: cannot infer count, because {nbytes} bytes are no whole number of the datatype's extent, "
            f"{layout.extent}"
        )
    return nbytes and nbytes // layout.extent


def _refuse(kind: str, what: str, why: str) -> NoReturn:
    place = place_in(sys._getframe())
    current().fail(f"{kind} {place}", f"{current()} passes {what} at {place}, but {why}")


def _part(memory: NDArray, layout: Layout, start: Any, count: Any, is_written: bool) -> Region:
    """Return `count` copies of `layout` in the bytes `memory`, after skipping `start`. mpi4py checks no bounds."""
    start = operator.index(start)
    count = operator.index(count)
    dtype = layout.dtype
    if count < 0 or start < 0:
        raise ValueError(f"message: negative count {count} or displacement {start}")
    if not (count and layout.size):
        return np.zeros(0, dtype)
    if not layout.recipe:
        if (start + count) * dtype.itemsize > memory.size:
            room = f"that array has room for only {memory.size // dtype.itemsize}"
            _refuse("overrun", f"{start + count} elements of {dtype}", room)
        return memory[start * dtype.itemsize : (start + count) * dtype.itemsize].view(dtype)
    whole = memory  # a view may only mark the start, as that of a column does
    while isinstance(whole.base, np.ndarray) and whole.base.flags.forc:
        whole = whole.base
    origin = memory.ctypes.data - whole.ctypes.data + start * layout.extent
    reach = 0, (count - 1) * layout.extent
    first = origin + int(layout.offsets.min()) + min(reach)
    end = origin + int(layout.offsets.max()) + max(reach) + dtype.itemsize
    if first < 0 or end > whole.nbytes:
        _refuse("overrun", f"a datatype that covers the bytes {first} to {end}", f"that array has {whole.nbytes}")
    whole = whole.ravel("K").view(BYTE)
    offsets = np.add.outer(origin + np.arange(count) * layout.extent, layout.offsets).ravel()
    if (np.diff(offsets) == dtype.itemsize).all():
        return whole[first:end].view(dtype)
    region = Scattered(whole, offsets, dtype)
    if is_written and (np.diff(region.addresses) < dtype.itemsize).any():
        _refuse("overlap", "a datatype that names an element twice", "a receive may write each only once")
    return region


def blocks_of(message: Any, blocks: int, is_written: bool = False) -> list[Region]:
    """Return the equal parts of a message, as for `Allgather`."""
    memory, layout, count, displacement = _parsed(message, is_written, (list, tuple))
    start = 0 if displacement is None else operator.index(displacement)
    if start * layout.extent > memory.size:
        raise ValueError(f"message: displacement {start} out of bounds")
    if count is None:
        total = _inferred_count(memory.size - start * layout.extent, layout)
        count, remainder = divmod(total, blocks)
        if remainder:
            raise ValueError(f"message: cannot infer count, because {blocks} ranks do not divide {total}")
    return [_part(memory, layout, start + block * count, count, is_written) for block in range(blocks)]


def region_of(message: Any, is_written: bool = False) -> Region:
    """Return the elements that a message in any of mpi4py's notations names."""
    if isinstance(message, np.ndarray) and message.ndim == 1 and message.flags.carray and message.dtype in NUMBERS:
        return np.asarray(message)
    return blocks_of(message, 1, is_written)[0]


def elements_of(message: Any, is_written: bool = False) -> NDArray:
    """Return a flat view of the elements of a reduction's message."""
    region = region_of(message, is_written)
    return unsupported("a reduction of a datatype with gaps") if isinstance(region, Scattered) else region


def vector_of(message: Any, blocks: int, is_written: bool = False) -> list[Region]:
    """Return the parts of a message with a count for each rank, as for `Allgatherv`."""
    memory, layout, counts, starts = _parsed(message, is_written, (tuple,))
    if counts is None:
        total = _inferred_count(memory.size, layout)
        counts = [total // blocks + (block < total % blocks) for block in range(blocks)]
    counts = [counts] * blocks if np.ndim(counts) == 0 else counts
    if starts is None:
        starts = [0, *accumulate(counts)][:-1]
    starts = [starts * block for block in range(blocks)] if np.ndim(starts) == 0 else starts
    if not len(counts) == len(starts) == blocks:
        raise ValueError(f"expecting {blocks} counts and displacements, got {len(counts)} and {len(starts)}")
    return [_part(memory, layout, start, count, is_written) for start, count in zip(starts, counts, strict=True)]


def require_predefined(message: Any) -> None:
    """End the call without a verdict if a reduction's message has a datatype that only some libraries reduce."""
    datatype = message[-1] if isinstance(message, list | tuple) and message else None
    if isinstance(datatype, Datatype) and (layout_of(datatype).recipe or datatype.typechar == "V"):
        unsupported("a reduction of a derived or optional datatype")


def _pieces(region: Region) -> tuple[Sequence[int] | NDArray, int]:
    """Return the addresses of a region's pieces, in increasing order, and the bytes of each."""
    if isinstance(region, Scattered):
        return region.addresses, region.dtype.itemsize
    return (region.ctypes.data,), region.nbytes


def _share_memory(one: Region, other: Region) -> bool:
    if isinstance(one, np.ndarray) and isinstance(other, np.ndarray):
        return np.may_share_memory(one, other)
    (few, width), (many, other_width) = sorted(map(_pieces, (one, other)), key=lambda pieces: len(pieces[0]))
    before = np.searchsorted(many, np.subtract(few, other_width), "right")
    return bool(width and other_width and (before < np.searchsorted(many, np.add(few, width))).any())


def overlap(first: Sequence[Region], second: Sequence[Region]) -> bool:
    """Return whether any of the `first` regions shares memory with one of the `second`."""
    return any(_share_memory(one, other) for one in first for other in second)


def _bounds(regions: Sequence[Region]) -> tuple[int, int]:
    pieces = [*map(_pieces, regions)]
    return min(starts[0] for starts, _ in pieces), max(starts[-1] + width for starts, width in pieces)


class RegionIndex:
    """The regions of open operations. NumPy compares their bounds, which stays quick with thousands."""

    def __init__(self) -> None:
        self._bounds = np.zeros((2, 8), np.int64)
        self._entries: list[tuple[Any, Sequence[Region]]] = []
        self._positions: dict[Any, int] = {}

    def add(self, owner: Any, regions: Sequence[Region]) -> None:
        """Add the regions of `owner`, if it has any."""
        if regions:
            position = self._positions[owner] = len(self._entries)
            if position == self._bounds.shape[1]:
                self._bounds = np.tile(self._bounds, 2)
            self._bounds[:, position] = _bounds(regions)
            self._entries.append((owner, regions))

    def discard(self, owner: Any) -> None:
        """Remove the regions of `owner`. The last entry takes their position."""
        if (position := self._positions.pop(owner, None)) is not None:
            last = self._entries.pop()
            if last[0] is not owner:
                self._entries[position] = last
                self._positions[last[0]] = position
                self._bounds[:, position] = self._bounds[:, len(self._entries)]

    def owner_of(self, regions: Sequence[Region]) -> Any:
        """Return an owner whose regions share memory with `regions`, or None."""
        if not (regions and self._entries):
            return None
        start, end = _bounds(regions)
        starts, ends = self._bounds[:, : len(self._entries)]
        nearby = (self._entries[position] for position in ((starts < end) & (ends > start)).nonzero()[0])
        return next((owner for owner, own in nearby if overlap(regions, own)), None)


def poison(array: NDArray, reason: str) -> None:
    """Fill a contiguous array with NaNs by which `reason_for` finds `reason`, even after additions."""
    raw = array.ravel("K").view(BYTE)
    number = _REASONS.setdefault(reason, len(_REASONS) % MOST_REASONS)
    raw[: raw.size - raw.size % 4].view(np.uint32)[:] = POISON | number


def reason_for(value: np.float32) -> str:
    """Return the reason with which a NaN was written by `poison`, or ""."""
    bits = int(value.view(np.uint32)) & 0x7FFF_FFFF
    return next((reason for reason, number in _REASONS.items() if POISON | number == bits), "")
