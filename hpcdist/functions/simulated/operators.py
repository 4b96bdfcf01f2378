"""The simulated `MPI.Op`: the predefined operators of reductions, and the user's own."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.simulated.buffers import Region, elements_of, require_predefined
from hpcdist.functions.simulated.datatypes import Datatype
from hpcdist.functions.simulated.handles import Handle, MpiError
from hpcdist.functions.simulated.stubs import Imitation, require_simulated
from hpcdist.functions.simulated.traced_memory import memory_of
from hpcdist.functions.simulated.world import unsupported

OWN = "an operator of its own"


class _Rule(NamedTuple):
    """An operator's function for Python's objects, and its `ufunc` for arrays of these `kinds` of dtype."""

    name: str
    function: Callable[..., Any]
    ufunc: np.ufunc | None = None
    kinds: str = ""
    commutes: bool = True


class buffer(Imitation, bytearray):
    """The memory that a user's operator gets."""

    def __getitem__(self, index: Any) -> Any:
        return memoryview(self)[index]


class Op(Handle):
    """See `MPI.Op`. Its target is a `_Rule`."""

    @property
    def _rule(self) -> _Rule:
        if self._target is None:
            raise MpiError("MPI_ERR_OP: the operator is OP_NULL, or has been freed")
        return self._target

    def __call__(self, x: Any, y: Any) -> Any:
        """Combine two objects."""
        return self._rule.function(x, y, None) if self._rule.name == OWN else self._rule.function(x, y)

    @classmethod
    def Create(cls, function: Callable[[Any, Any, Any], Any], commute: bool = False) -> Op:
        """See `MPI.Op.Create`."""
        return cls._of(_Rule(OWN, function, commutes=bool(commute)))

    def Is_commutative(self) -> bool:
        """See `MPI.Op.Is_commutative`."""
        return self._rule.commutes

    is_commutative = property(Is_commutative)

    def Free(self) -> None:
        """Make this `OP_NULL`."""
        if self._rule.name != OWN:
            raise MpiError("MPI_ERR_OP: the operator is predefined")
        self._target = None

    def free(self) -> None:
        """Call `Free` if that is allowed."""
        if self and self._rule.name == OWN:
            self.Free()

    def Reduce_local(self, inbuf: Any, inoutbuf: Any) -> None:
        """See `MPI.Op.Reduce_local`."""
        terms, total = terms_and_target(inbuf, inoutbuf)
        if self is SUM and memory_of(inbuf) and memory_of(inoutbuf):  # their class traces the addition
            inoutbuf += inbuf
            return
        total[...] = Reduction(self, inbuf, terms.dtype).combine(terms, total)


class Reduction:
    """The use of `op` on the elements of a `message`, which have this `dtype`."""

    def __init__(self, op: Op, message: Any, dtype: np.dtype) -> None:
        require_simulated(op)
        if not isinstance(op, Op):
            raise TypeError(f"Argument 'op' has incorrect type (expected mpi4py.MPI.Op, got {type(op).__name__})")
        self.rule = rule = op._rule
        require_predefined(message)
        if rule.name == OWN:
            is_typed = isinstance(message, list | tuple) and isinstance(message[-1], Datatype)
            self._datatype = message[-1] if is_typed else Datatype.fromcode(dtype.str[1:])
        elif not rule.ufunc:
            unsupported(f"MPI.{rule.name} on arrays")
        elif dtype.kind not in rule.kinds:
            raise MpiError(f"MPI_ERR_OP: MPI.{rule.name} is not defined for {dtype}")

    def combine(self, left: NDArray, right: NDArray) -> NDArray:
        """Return a new array with the result for two arrays of terms."""
        if self.rule.ufunc:
            return self.rule.ufunc(left, right).astype(left.dtype, copy=False)
        total = buffer(right.tobytes())
        if right.size:
            self.rule.function(buffer(left.tobytes()), total, self._datatype)
        return np.frombuffer(total, right.dtype)


def counted(region: Region) -> str:
    """Return the size and the type of a region, for a report."""
    return f"{region.nbytes // region.dtype.itemsize} elements of {region.dtype}"


def terms_and_target(sendbuf: Any, recvbuf: Any) -> tuple[NDArray, NDArray]:
    """Return the elements of a reduction's two messages, which must be alike."""
    require_predefined(sendbuf)
    terms = elements_of(sendbuf)
    target = elements_of(recvbuf, is_written=True)
    if (terms.size, terms.dtype) != (target.size, target.dtype):
        raise ValueError(f"mismatch in sending {counted(terms)} and receiving {counted(target)}")
    return terms, target


_RULES = (
    _Rule("SUM", operator.add, np.add, "iufc"),
    _Rule("PROD", operator.mul, np.multiply, "iufc"),
    _Rule("MAX", max, np.maximum, "iuf"),
    _Rule("MIN", min, np.minimum, "iuf"),
    _Rule("LAND", lambda x, y: bool(x) & bool(y), np.logical_and, "biu"),
    _Rule("LOR", lambda x, y: bool(x) | bool(y), np.logical_or, "biu"),
    _Rule("LXOR", lambda x, y: bool(x) ^ bool(y), np.logical_xor, "biu"),
    _Rule("BAND", operator.and_, np.bitwise_and, "iu"),
    _Rule("BOR", operator.or_, np.bitwise_or, "iu"),
    _Rule("BXOR", operator.xor, np.bitwise_xor, "iu"),
    _Rule("MAXLOC", lambda x, y: max(sorted([tuple(x), tuple(y)], key=lambda pair: pair[1]), key=lambda pair: pair[0])),
    _Rule("MINLOC", lambda x, y: min(tuple(x), tuple(y))),
    _Rule("REPLACE", lambda x, y: y),
    _Rule("NO_OP", lambda x, y: x),
)
OPS = {rule.name: Op._of(rule) for rule in _RULES}
SUM = OPS["SUM"]
