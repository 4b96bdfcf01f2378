"""The simulated datatypes. Each is the list of the places of its elements."""

from __future__ import annotations

import importlib.util
import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import mpi4py
import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.simulated.handles import CONSTANTS, Handle, MpiError
from hpcdist.functions.simulated.stubs import c_int, c_ints, require_simulated
from hpcdist.functions.simulated.world import unsupported

BYTE = np.dtype(np.uint8)
MOST_ELEMENTS = 1 << 25  # of a derived datatype
ORDER_C, ORDER_F = 0, 1

# NumPy's codes for each predefined datatype. The first one is its dtype; mpi4py takes the others for that datatype.
PREDEFINED = {
    **{"BYTE": "B", "PACKED": "B", "UNSIGNED_CHAR": "B B", "SIGNED_CHAR": "b b", "CHAR": "b c a S S1 s"},
    **{"C_BOOL BOOL": "? ? b1", "CXX_BOOL": "?", "WCHAR": "i U U1 w", "CHARACTER": "b", "LOGICAL": "i"},
    **{"SHORT SIGNED_SHORT": "h h", "INT SIGNED_INT": "i i", "LONG SIGNED_LONG": "l l", "INTEGER": "i"},
    **{"LONG_LONG SIGNED_LONG_LONG": "q q", "UNSIGNED_SHORT": "H H", "UNSIGNED UNSIGNED_INT": "I I"},
    **{"UNSIGNED_LONG": "L L N P", "UNSIGNED_LONG_LONG": "Q Q", "AINT": "p p", "COUNT": "q n", "OFFSET": "q"},
    **{"FLOAT": "f f f4", "DOUBLE": "d d f8", "LONG_DOUBLE": "g g f16", "REAL": "f", "DOUBLE_PRECISION": "d"},
    **{"FLOAT16_T": "e e f2", "FLOAT32_T": "f", "FLOAT64_T": "d", "COMPLEX": "F", "DOUBLE_COMPLEX": "D"},
    **{"C_COMPLEX C_FLOAT_COMPLEX": "F F c8", "C_DOUBLE_COMPLEX": "D D c16", "C_LONG_DOUBLE_COMPLEX": "G G c32"},
    **{f"INT{8 * size}_T SINT{8 * size}_T": f"i{size} i{size}" for size in (1, 2, 4, 8)},
    **{f"UINT{8 * size}_T": f"u{size} u{size}" for size in (1, 2, 4, 8)},
    **{f"{name}{size}": f"i{size}" for name in ("INTEGER", "LOGICAL") for size in (1, 2, 4, 8)},
    **{"REAL2": "e", "REAL4": "f", "REAL8": "d", "REAL16": "g", "COMPLEX8": "F", "COMPLEX16": "D", "COMPLEX32": "G"},
    **{"BFLOAT16_T": "V2", "COMPLEX4": "V4", "INTEGER16": "V16", "LOGICAL16": "V16"},  # NumPy cannot add these
}
COMBINERS = "NAMED DUP CONTIGUOUS VECTOR HVECTOR INDEXED HINDEXED INDEXED_BLOCK HINDEXED_BLOCK STRUCT SUBARRAY RESIZED"
COMBINERS += " DARRAY VALUE_INDEX F90_INTEGER F90_REAL F90_COMPLEX"


@dataclass(eq=False)
class Layout:
    """The memory layout of a datatype. All distances are in bytes.

    Attributes:
        dtype: That of the elements. If they differ, it is `BYTE`, and the layout `is_mixed`.
        offsets: Where each element starts, in the order in which they are sent.
        is_resized: Whether the bounds were given. Else the extent is padded to the `alignment`.
        recipe: What `Datatype.decode` returns for a derived datatype.
    """

    dtype: np.dtype
    offsets: NDArray[np.int64]
    lb: int
    extent: int
    alignment: int
    is_mixed: bool = False
    is_resized: bool = False
    is_committed: bool = False
    name: str = ""
    recipe: tuple[Layout | None, str, dict[str, Any]] | None = None

    @property
    def size(self) -> int:
        """The bytes of its elements."""
        return self.offsets.size * self.dtype.itemsize


def layout_of(datatype: Any) -> Layout:
    """Return the layout of an argument that must be a datatype."""
    require_simulated(datatype)
    if not isinstance(datatype, Datatype):
        raise TypeError(f"expecting an MPI.Datatype, got {datatype!r}")
    if datatype._target is None:
        raise MpiError("MPI_ERR_TYPE: the datatype is DATATYPE_NULL, or has been freed")
    return datatype._target


def _require_countable(count: int) -> int:
    if count < 0:
        raise MpiError(f"MPI_ERR_COUNT: the count or block length {count} is negative")
    return count if count <= MOST_ELEMENTS else unsupported(f"a datatype of more than {MOST_ELEMENTS:,} elements")


def _blocks(old: Layout, lengths: Sequence[int] | int, starts: Any, unit: int) -> tuple[Layout, NDArray[np.int64]]:
    """Return `old`, and where its copies are if blocks of these `lengths` begin at `starts` times `unit`."""
    counts = np.broadcast_to(np.array(lengths, np.int64), len(starts))
    _require_countable(int(counts.min(initial=0)))
    _require_countable(int(counts.sum()) * max(1, old.offsets.size))
    firsts = np.array(starts, np.int64) * unit - (counts.cumsum() - counts) * old.extent
    return old, firsts.repeat(counts) + np.arange(counts.sum()) * old.extent


def _joined(*blocks: tuple[Layout, NDArray[np.int64]]) -> Layout:
    """Return the layout that has a copy of each old one at each of its places."""
    parts = [(old, places) for old, places in blocks if places.size and (old.size or old.is_resized)]
    if not parts:
        return Layout(BYTE, np.zeros(0, np.int64), 0, 0, 1)
    is_mixed = any(old.is_mixed or old.dtype != parts[0][0].dtype for old, _ in parts)
    offsets = [
        np.add.outer(places, np.add.outer(old.offsets, range(old.dtype.itemsize if is_mixed else 1))).ravel()
        for old, places in parts
    ]
    resized = [(old, places) for old, places in parts if old.is_resized]
    lb = min(int(places.min()) + old.lb for old, places in resized or parts)
    extent = max(int(places.max()) + old.lb + old.extent for old, places in resized or parts) - lb
    alignment = max(old.alignment for old, _ in parts)
    extent += 0 if resized else -extent % alignment
    dtype = BYTE if is_mixed else parts[0][0].dtype
    return Layout(dtype, np.concatenate(offsets), lb, extent, alignment, is_mixed, bool(resized))


class Datatype(Handle):
    """See `MPI.Datatype`, also for its methods."""

    __slots__ = ()

    @classmethod
    def fromcode(cls, code: str) -> Datatype:
        """Return the predefined datatype for a code such as "f"."""
        if code not in TYPEDICT:
            raise ValueError(f"cannot map code {code!r} to MPI datatype")
        return TYPEDICT[code]

    def __reduce__(self) -> tuple[Any, ...]:
        return super().__reduce__() if self.is_predefined else (_rebuilt, (*self.decode(), self._target.is_committed))

    def _derived(self, layout: Layout, combiner: str, **arguments: Any) -> Datatype:
        is_committed = combiner == "DUP" and layout.is_committed
        return self._of(replace(layout, name="", is_committed=is_committed, recipe=(self._target, combiner, arguments)))

    def _strided(self, combiner: str, unit: int, count: int, blocklength: int, stride: int) -> Datatype:
        count, blocklength, stride = map(c_int, (count, blocklength, stride))
        layout = _joined(_blocks(layout_of(self), blocklength, np.arange(_require_countable(count)), stride * unit))
        return self._derived(layout, combiner, count=count, blocklength=blocklength, stride=stride)

    def _indexed(self, combiner: str, unit: int, lengths: Any, displacements: Sequence[int]) -> Datatype:
        starts = c_ints(displacements)
        name = "blocklength" if combiner.endswith("BLOCK") else "blocklengths"
        lengths = c_int(lengths) if name == "blocklength" else c_ints(lengths, len(starts))
        layout = _joined(_blocks(layout_of(self), lengths, starts, unit))
        return self._derived(layout, combiner, **{name: lengths}, displacements=starts)

    def Dup(self) -> Datatype:
        """Return a copy, which must be freed."""
        return self._derived(layout_of(self), "DUP")

    Create_dup = Dup

    def Create_contiguous(self, count: int) -> Datatype:
        """Return `count` copies in a row."""
        count = c_int(count)
        return self._derived(_joined(_blocks(layout_of(self), count, [0], 1)), "CONTIGUOUS", count=count)

    def Create_vector(self, count: int, blocklength: int, stride: int) -> Datatype:
        """Return equal blocks with a stride in extents."""
        return self._strided("VECTOR", self.extent, count, blocklength, stride)

    def Create_hvector(self, count: int, blocklength: int, stride: int) -> Datatype:
        """Return equal blocks with a stride in bytes."""
        return self._strided("HVECTOR", 1, count, blocklength, stride)

    def Create_indexed(self, blocklengths: Sequence[int], displacements: Sequence[int]) -> Datatype:
        """Return blocks at displacements in extents."""
        return self._indexed("INDEXED", self.extent, blocklengths, displacements)

    def Create_hindexed(self, blocklengths: Sequence[int], displacements: Sequence[int]) -> Datatype:
        """Return blocks at displacements in bytes."""
        return self._indexed("HINDEXED", 1, blocklengths, displacements)

    def Create_indexed_block(self, blocklength: int, displacements: Sequence[int]) -> Datatype:
        """Return equal blocks at displacements in extents."""
        return self._indexed("INDEXED_BLOCK", self.extent, blocklength, displacements)

    def Create_hindexed_block(self, blocklength: int, displacements: Sequence[int]) -> Datatype:
        """Return equal blocks at displacements in bytes."""
        return self._indexed("HINDEXED_BLOCK", 1, blocklength, displacements)

    @classmethod
    def Create_struct(
        cls, blocklengths: Sequence[int], displacements: Sequence[int], datatypes: Sequence[Datatype]
    ) -> Datatype:
        """Return blocks of several datatypes at displacements in bytes."""
        lengths = c_ints(blocklengths)
        starts = c_ints(displacements, len(lengths))
        olds = [*map(layout_of, datatypes)]
        blocks = (_blocks(old, length, [start], 1) for old, length, start in zip(olds, lengths, starts, strict=True))
        return cls._of(None)._derived(
            _joined(*blocks), "STRUCT", blocklengths=lengths, displacements=starts, datatypes=olds
        )

    def Create_subarray(
        self, sizes: Sequence[int], subsizes: Sequence[int], starts: Sequence[int], order: int = ORDER_C
    ) -> Datatype:
        """Return a box within an array, whose extent it has."""
        sizes = c_ints(sizes)
        subsizes = c_ints(subsizes, len(sizes))
        starts = c_ints(starts, len(sizes))
        axes = [*zip(sizes, subsizes, starts, strict=True)]
        if order not in (ORDER_C, ORDER_F) or any(min(axis) < 0 or axis[1] + axis[2] > axis[0] for axis in axes):
            raise MpiError(f"MPI_ERR_ARG: there is no subarray of {subsizes} at {starts} in {sizes}")
        if 0 in subsizes:  # only some libraries take it
            unsupported("an empty subarray")
        _require_countable(math.prod(subsizes))
        indices = np.zeros(1, np.int64)
        for size, subsize, start in axes if order == ORDER_C else axes[::-1]:
            indices = np.add.outer(indices * size, np.arange(start, start + subsize)).ravel()
        layout = _joined(_blocks(layout_of(self), 1, indices, self.extent))
        layout = replace(layout, lb=0, extent=math.prod(sizes) * self.extent, is_resized=True)
        return self._derived(layout, "SUBARRAY", sizes=sizes, subsizes=subsizes, starts=starts, order=order)

    def Create_resized(self, lb: int, extent: int) -> Datatype:
        """Return the same elements with other bounds."""
        lb, extent = map(c_int, (lb, extent))
        layout = replace(layout_of(self), lb=lb, extent=extent, is_resized=True)
        return self._derived(layout, "RESIZED", lb=lb, extent=extent)

    def Commit(self) -> Datatype:
        """Allow its use in messages."""
        layout_of(self).is_committed = True
        return self

    def Free(self) -> None:
        """Make this `DATATYPE_NULL`. What has been started with it or derived from it stays valid."""
        if self.is_predefined:
            raise MpiError("MPI_ERR_TYPE: a predefined datatype cannot be freed")
        self._make_null()

    def free(self) -> None:
        """Call `Free` if that is allowed."""
        if self and not self.is_predefined:
            self.Free()

    def Get_extent(self) -> tuple[int, int]:
        """Return the lower bound and the extent."""
        return layout_of(self).lb, layout_of(self).extent

    def Get_true_extent(self) -> tuple[int, int]:
        """Return the first byte of the elements, and how far they reach from there."""
        offsets = layout_of(self).offsets
        return (int(offsets.min()), int(np.ptp(offsets)) + self._target.dtype.itemsize) if offsets.size else (0, 0)

    def Get_size(self) -> int:
        """Return the bytes of the elements."""
        return layout_of(self).size

    def Get_name(self) -> str:
        """Return the name."""
        return self._target.name if self else "MPI_DATATYPE_NULL"

    def Set_name(self, name: str) -> None:
        """Set the name."""
        layout_of(self).name = name

    def decode(self) -> tuple[Datatype, str, dict[str, Any]]:
        """Return the datatype, the constructor and the arguments from which this one was made."""
        if not (recipe := layout_of(self).recipe):
            return self, "NAMED", {}
        old, combiner, arguments = recipe
        handles = {"datatypes": [*map(Datatype._of, arguments["datatypes"])]} if combiner == "STRUCT" else {}
        return Datatype._of(old), combiner, arguments | handles

    def Get_contents(self) -> tuple[list[int], list[int], list[int], list[Datatype]]:
        """Return the constructor's integers, addresses, large counts and datatypes."""
        old, combiner, arguments = self.decode()
        datatypes = arguments.pop("datatypes", [old] if combiner != "NAMED" else [])
        integers = [len(value) for value in arguments.values() if isinstance(value, list)][:1]
        addresses: list[int] = []
        for name, value in arguments.items():
            is_in_bytes = combiner.startswith(("H", "STRUCT", "RESIZED")) and not name.startswith(("count", "block"))
            (addresses if is_in_bytes else integers).extend(value if isinstance(value, list) else [value])
        return integers, addresses, [], datatypes

    def Get_envelope(self) -> tuple[int, ...]:
        """Return the lengths of the contents, and the combiner."""
        return *(len(part) for part in self.Get_contents()), self.combiner

    @property
    def typechar(self) -> str:
        """NumPy's code, which is "V" for a derived datatype."""
        old, combiner, _ = self.decode()
        return old.typechar if combiner == "DUP" else self._target.dtype.char if combiner == "NAMED" else "V"

    typestr = property(lambda self: f"V{self.extent}" if self.typechar == "V" else self._target.dtype.str[1:])
    size = property(Get_size)
    name = property(Get_name, Set_name)
    contents = property(Get_contents)
    envelope = property(Get_envelope)
    lb = property(lambda self: self.Get_extent()[0])
    extent = property(lambda self: self.Get_extent()[1])
    ub = property(lambda self: sum(self.Get_extent()))
    true_lb = property(lambda self: self.Get_true_extent()[0])
    true_extent = property(lambda self: self.Get_true_extent()[1])
    true_ub = property(lambda self: sum(self.Get_true_extent()))
    combiner = property(lambda self: COMBINERS.split().index(self.decode()[1]))
    is_named = is_predefined = property(lambda self: not (self and self._target.recipe))


def _rebuilt(old: Datatype, combiner: str, arguments: dict[str, Any], is_committed: bool) -> Datatype:
    datatype = getattr(old, f"Create_{combiner.lower()}")(**arguments)
    return datatype.Commit() if is_committed else datatype


def _predefine() -> dict[str, Datatype]:
    """Add the predefined datatypes to the constants, and return them by their codes."""
    by_code = {}
    CONSTANTS["DATATYPE_NULL"] = Datatype()
    for names, codes in PREDEFINED.items():
        own, *others = codes.split()
        dtype = np.dtype(own)
        layout = Layout(
            dtype, np.zeros(1, np.int64), 0, dtype.itemsize, dtype.alignment, name=f"MPI_{names.split()[0]}"
        )
        datatype = Datatype._of(layout).Commit()
        CONSTANTS.update(dict.fromkeys(names.split(), datatype))
        by_code.update(dict.fromkeys(others, datatype))
    return by_code


TYPEDICT = _predefine()


@cache
def _dtlib() -> ModuleType:
    """Return mpi4py's own `dtlib`, which is plain Python and so runs on the simulated datatypes."""
    file = Path(mpi4py.__file__).parent / "util" / "dtlib.py"
    spec = importlib.util.spec_from_file_location("mpi4py.util.dtlib", file)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


DTLIB = {"__getattr__": lambda name: getattr(_dtlib(), name)}
NAMES = {
    **{f"COMBINER_{name}": number for number, name in enumerate(COMBINERS.split())},
    **{"ORDER_C": ORDER_C, "ORDER_F": ORDER_F, "ORDER_FORTRAN": ORDER_F},
    "Datatype": Datatype,
    "_typedict": TYPEDICT,
    "_typecode": operator.attrgetter("typechar"),
    "_typealign": lambda datatype: layout_of(datatype).alignment,
}
