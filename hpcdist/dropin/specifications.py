"""Read mpi4py's buffer specifications, such as `array` or `[array, count, MPI.FLOAT]`, without importing NumPy.

The size of a message is known for every valid specification, because the ranks route by it.
"""

from __future__ import annotations

import ctypes
import operator
import struct
from typing import Any, NamedTuple

from mpi4py import MPI

from hpcdist.dropin.datatypes import NATIVE_ORDER

INVALID = (ArithmeticError, AttributeError, BufferError, KeyError, TypeError, ValueError, MPI.Exception)
DLPACK_KINDS = {0: "i", 1: "u", 2: "f", 5: "c", 6: "b"}  # by DLDataTypeCode
FORMATS = {  # that mpi4py gives a kind and a size in bytes
    **{"i1": "b", "i2": "h", "i4": "i", "i8": "l", "u1": "B", "u2": "H", "u4": "I", "u8": "L"},
    **{"f2": "e", "f4": "f", "f8": "d", "f16": "g", "c8": "Zf", "c16": "Zd", "c32": "Zg", "b1": "?"},
}
DLPACK_TYPE_OFFSETS = {b"dltensor": 20, b"dltensor_versioned": 52}  # of the DLDataType, by the capsule's name

_capsule_name = ctypes.PYFUNCTYPE(ctypes.c_char_p, ctypes.py_object)(("PyCapsule_GetName", ctypes.pythonapi))
_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


class Measured(NamedTuple):
    """One or more blocks of equal size that follow each other in a buffer.

    Attributes:
        owner: The object that has the buffer, or None or `MPI.BOTTOM`.
        raw: The whole buffer.
        datatype: The MPI datatype.
        offset: Byte offset of the first block.
        nbytes: Bytes of data per block.
    """

    owner: Any
    raw: MPI.buffer
    datatype: MPI.Datatype
    offset: int
    nbytes: int


def is_in_place(specification: Any) -> bool:
    """Return whether mpi4py takes an argument as MPI_IN_PLACE."""
    return specification is None or specification is MPI.IN_PLACE


def fields(specification: Any, pairs: Any) -> tuple[Any, Any, Any, Any]:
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


def raw_bytes(buffer: Any) -> MPI.buffer:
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
            return FORMATS.get(buffer.__cuda_array_interface__["typestr"][1:])
    try:
        capsule = buffer.__dlpack__(max_version=(1, 0))
    except TypeError:
        capsule = buffer.__dlpack__()
    name = _capsule_name(capsule)  # NumPy could not import a capsule of device memory, so read its header directly
    code, bits, lanes = struct.unpack(
        "BBH", ctypes.string_at(_capsule_pointer(capsule, name) + DLPACK_TYPE_OFFSETS[name], 4)
    )
    kind = DLPACK_KINDS.get(code)
    if (kind, lanes) == ("f", 2):  # mpi4py takes pairs of floats as complex numbers
        return FORMATS.get(f"c{bits // 4}")
    return FORMATS.get(f"{kind}{bits // 8}") if lanes == 1 else None


def bytes_and_type(buffer: Any, datatype: Any) -> tuple[MPI.buffer, MPI.Datatype]:
    """Return the bytes of a specification's buffer, and the datatype that mpi4py would use."""
    raw = MPI.buffer() if buffer is None or buffer is MPI.BOTTOM else raw_bytes(buffer)
    if datatype is None:
        datatype = _type_code(buffer) or MPI.BYTE
    return raw, MPI.Datatype.fromcode(datatype) if isinstance(datatype, str) else datatype


def entries_in(nbytes: int, extent: int) -> int:
    """Return the number of entries of size `extent` in `nbytes`, or raise ValueError if it is no whole number."""
    if nbytes and (extent <= 0 or nbytes % extent):
        raise ValueError(f"{nbytes} bytes are not a whole number of entries")
    return nbytes and nbytes // extent


def measure(specification: Any, blocks: int = 1) -> Measured:
    """Read the specification of `blocks` equal blocks. Raise one of `INVALID` if mpi4py would reject it too."""
    buffer, count, displacement, datatype = fields(specification, list | tuple)
    raw, datatype = bytes_and_type(buffer, datatype)
    extent = datatype.extent
    offset = 0 if displacement is None else operator.index(displacement) * extent
    count = entries_in(entries_in(len(raw) - offset, extent), blocks) if count is None else operator.index(count)
    if min(count, offset) < 0:
        raise ValueError("counts and displacements must not be negative")
    return Measured(buffer, raw, datatype, offset, count * datatype.size)
