"""Read mpi4py's buffer specifications, such as `array` or `[array, count, MPI.FLOAT]`.

The size of a message is known for every valid specification, because the ranks route by it. Its memory is available
only if hpcdist can use it: in host memory, within the buffer's bounds, and of a predefined datatype without gaps.
"""

from __future__ import annotations

import ctypes
import operator
import struct
import sys
from itertools import accumulate
from numbers import Integral
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.device.host_arrays import is_on_device

Bytes = NDArray[np.uint8]
INVALID = (ArithmeticError, AttributeError, BufferError, KeyError, TypeError, ValueError, MPI.Exception)
NATIVE_ORDER = "@<" if sys.byteorder == "little" else "@>"  # prefixes of a buffer's format
DLPACK_KINDS = {0: "i", 1: "u", 2: "f", 5: "c", 6: "b"}  # by DLDataTypeCode
DLPACK_TYPE_OFFSETS = {b"dltensor": 20, b"dltensor_versioned": 52}  # of the DLDataType, by the capsule's name

_capsule_name = ctypes.PYFUNCTYPE(ctypes.c_char_p, ctypes.py_object)(("PyCapsule_GetName", ctypes.pythonapi))
_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


class Message(NamedTuple):
    """One or more blocks of equal size that follow each other in memory.

    Attributes:
        datatype: The MPI datatype.
        entries: Entries of the datatype per block.
        nbytes: Bytes of data per block.
        memory: All blocks, or None if hpcdist cannot use them.
    """

    datatype: MPI.Datatype
    entries: int
    nbytes: int
    memory: Bytes | None


class Vector(NamedTuple):
    """One block per rank, each with its own size and position.

    Attributes:
        sizes: Bytes of data in each block.
        offsets: Byte offset of each block in `memory`.
        memory: The whole buffer, or None if hpcdist cannot use it.
    """

    sizes: list[int]
    offsets: list[int]
    memory: Bytes | None

    def block(self, rank: int) -> Bytes:
        """Return the block of `rank`."""
        assert self.memory is not None
        return self.memory[self.offsets[rank] :][: self.sizes[rank]]

    def packed(self) -> Bytes | None:
        """Return a view of all blocks if they follow each other in rank order without gaps, and otherwise None."""
        assert self.memory is not None
        filled = [(offset, size) for offset, size in zip(self.offsets, self.sizes, strict=True) if size] or [(0, 0)]
        first = filled[0][0]
        if [offset for offset, _ in filled] != [*accumulate((size for _, size in filled[:-1]), initial=first)]:
            return None
        return self.memory[first : first + sum(self.sizes)]

    def gathered(self) -> Bytes:
        """Return a copy of all blocks, in rank order and without gaps."""
        return np.concatenate([self.block(rank) for rank in range(len(self.sizes))])

    def scatter(self, data: Bytes) -> None:
        """Overwrite the blocks with `data`, which has the layout of `gathered`."""
        for rank, end in enumerate(accumulate(self.sizes)):
            self.block(rank)[:] = data[end - self.sizes[rank] : end]


def is_in_place(specification: Any) -> bool:
    """Return whether mpi4py takes an argument as MPI_IN_PLACE."""
    return specification is None or specification is MPI.IN_PLACE


def _fields(specification: Any, pairs: Any) -> tuple[Any, Any, Any, Any]:
    """Return (buffer, counts, displacements, datatype). `pairs` are the types that can hold the middle two."""
    if not isinstance(specification, list | tuple):
        return specification, None, None, None
    if len(specification) == 4:
        return tuple(specification)
    if len(specification) == 2 and isinstance(specification[1], MPI.Datatype | str):
        return specification[0], None, None, specification[1]
    buffer, counts, datatype = (*specification, None) if len(specification) == 2 else specification
    counts, displacements = counts if isinstance(counts, pairs) else (counts, None)
    return buffer, counts, displacements, datatype


def _raw(buffer: Any) -> MPI.buffer:
    """Return the bytes of any object that mpi4py accepts, writable if the object is."""
    try:
        return MPI.buffer.frombuffer(buffer)
    except (BufferError, TypeError, ValueError):
        return MPI.buffer.frombuffer(buffer, readonly=True)


def _type_code(buffer: Any) -> str | None:
    """Return the type code of a buffer's elements, from the protocol that mpi4py would use, or None if it has none."""
    try:
        return memoryview(buffer).format.lstrip(NATIVE_ORDER)
    except TypeError:
        if not hasattr(buffer, "__dlpack__"):
            return np.dtype(buffer.__cuda_array_interface__["typestr"]).char
    try:
        capsule = buffer.__dlpack__(max_version=(1, 0))
    except TypeError:
        capsule = buffer.__dlpack__()
    name = _capsule_name(capsule)  # NumPy could not import a capsule of device memory, so read its header directly
    code, bits, lanes = struct.unpack(
        "BBH", ctypes.string_at(_capsule_pointer(capsule, name) + DLPACK_TYPE_OFFSETS[name], 4)
    )
    return (
        np.dtype(f"{DLPACK_KINDS[code]}{bits // 8}").char if code in DLPACK_KINDS and lanes == 1 and bits >= 8 else None
    )


def _memory_and_type(buffer: Any, datatype: Any) -> tuple[Bytes | None, int, MPI.Datatype, int, int]:
    """Return the usable memory or None, its length in bytes, the datatype, and the type's size and extent."""
    if buffer is None or buffer is MPI.BOTTOM:
        raw, usable = MPI.buffer(), buffer is None
    else:
        raw, usable = _raw(buffer), not is_on_device(buffer)
    if datatype is None and (datatype := _type_code(buffer)) is None:
        datatype, usable = MPI.BYTE, False
    if isinstance(datatype, str):
        datatype = MPI.Datatype.fromcode(datatype)
    size, extent = datatype.size, datatype.extent
    usable = usable and datatype.is_predefined and size == extent
    return np.frombuffer(raw, np.uint8) if usable else None, len(raw), datatype, size, extent  # type: ignore[call-overload]


def _entries(nbytes: int, extent: int) -> int:
    if nbytes and (extent <= 0 or nbytes % extent):
        raise ValueError(f"{nbytes} bytes are not a whole number of entries")
    return nbytes and nbytes // extent


def message(specification: Any, blocks: int = 1) -> Message:
    """Read the specification of `blocks` equal blocks. Raise one of `INVALID` if mpi4py would reject it too."""
    buffer, count, displacement, datatype = _fields(specification, list | tuple)
    memory, length, datatype, size, extent = _memory_and_type(buffer, datatype)
    offset = 0 if displacement is None else operator.index(displacement) * extent
    count = _entries(_entries(length - offset, extent), blocks) if count is None else operator.index(count)
    if min(count, offset) < 0:
        raise ValueError("counts and displacements must not be negative")
    end = offset + blocks * count * size
    return Message(datatype, count, count * size, None if memory is None or end > length else memory[offset:end])


def vector(specification: Any, blocks: int) -> Vector:
    """Read the specification of `blocks` unequal blocks. Raise one of `INVALID` if mpi4py would reject it too."""
    buffer, counts, displacements, datatype = _fields(specification, tuple)
    memory, length, _, size, extent = _memory_and_type(buffer, datatype)
    if counts is None:
        each, extra = divmod(_entries(length, extent), blocks)
        counts = [each + (rank < extra) for rank in range(blocks)]
    counts = numbers(counts, blocks)
    if displacements is None:
        displacements = accumulate(counts[:-1], initial=0)
    elif isinstance(displacements, Integral):
        displacements = [operator.index(displacements) * rank for rank in range(blocks)]
    sizes, offsets = [count * size for count in counts], [each * extent for each in numbers(displacements, blocks)]
    inside = all(not size or 0 <= offset < offset + size <= length for offset, size in zip(offsets, sizes, strict=True))
    return Vector(sizes, offsets, memory if inside else None)


def numbers(given: Any, blocks: int) -> list[int]:
    """Return one integer per block, from a sequence of that length or from a single integer."""
    found = [operator.index(given)] * blocks if isinstance(given, Integral) else [*map(operator.index, given)]
    if len(found) != blocks:
        raise ValueError(f"expected {blocks} numbers, got {len(found)}")
    return found
