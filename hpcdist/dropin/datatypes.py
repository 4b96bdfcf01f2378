"""The MPI datatypes and operators that hpcdist can use, in tables that compiled code reads too."""

from __future__ import annotations

import sys
from typing import NamedTuple

from mpi4py import MPI

from hpcdist._version import require

require("mpi4py")

NATIVE_ORDER = "@<" if sys.byteorder == "little" else "@>"  # prefixes of a buffer's format
ARITHMETIC, ORDERING = ("sum", "prod"), ("max", "min")
BITWISE, LOGICAL = ("band", "bor", "bxor"), ("land", "lor", "lxor")
NAMES = (*ARITHMETIC, *ORDERING, *BITWISE, *LOGICAL)

# The datatypes that hpcdist reduces, with the operators that the MPI standard defines for them.
_SIGNED = ("SIGNED_CHAR", "SHORT", "INT", "LONG", "LONG_LONG", "INT8_T", "INT16_T", "INT32_T", "INT64_T")
_UNSIGNED = ("UNSIGNED_CHAR", "UNSIGNED_SHORT", "UNSIGNED", "UNSIGNED_LONG", "UNSIGNED_LONG_LONG")
_REAL = ("FLOAT", "DOUBLE")
_DEFINED = {
    (*_SIGNED, *_UNSIGNED, "UINT8_T", "UINT16_T", "UINT32_T", "UINT64_T"): NAMES,
    _REAL: ARITHMETIC + ORDERING,
    ("C_FLOAT_COMPLEX", "C_DOUBLE_COMPLEX"): ARITHMETIC,
    ("C_BOOL",): LOGICAL,
    ("BYTE",): BITWISE,
}


class Operator(NamedTuple):
    """hpcdist's name for a predefined operator, and its bit in `PlainType.operators`."""

    name: str
    bit: int


OPERATORS = {getattr(MPI, name.upper()).handle: Operator(name, 1 << bit) for bit, name in enumerate(NAMES)}


class PlainType(NamedTuple):
    """A predefined datatype without gaps.

    Attributes:
        size: Bytes per entry.
        code: The character code of NumPy's dtype, if hpcdist reduces this type.
        operators: The bits of the operators with which hpcdist reduces it.
    """

    size: int
    code: int = 0
    operators: int = 0


class Datatypes(dict[int | str, PlainType]):
    """The plain datatypes, by handle and by type code. It is empty until `fill` is called, which needs MPI."""

    def fill(self, orders_floats: bool) -> None:
        """Add all datatypes. Libraries differ in the maximum and minimum of NaNs, so `orders_floats` is optional."""
        named = (value for value in vars(MPI).values() if isinstance(value, MPI.Datatype) and value)
        types: dict[int | str, PlainType] = {
            datatype.handle: PlainType(datatype.size) for datatype in named if datatype.size == datatype.extent > 0
        }
        for names, defined in _DEFINED.items():
            operators = ARITHMETIC if names is _REAL and not orders_floats else defined
            bits = sum(1 << NAMES.index(name) for name in operators)
            for datatype in (getattr(MPI, name) for name in names):
                types[datatype.handle] = PlainType(datatype.size, ord(datatype.typechar), bits)
        for handle, plain in types.items():
            self.setdefault(handle, plain)  # compiled code borrows the values, and another thread may be here too

    def __missing__(self, code: int | str) -> PlainType:
        if not isinstance(code, str):
            raise KeyError(code)
        return self.setdefault(code, self[MPI.Datatype.fromcode(code.lstrip(NATIVE_ORDER)).handle])
