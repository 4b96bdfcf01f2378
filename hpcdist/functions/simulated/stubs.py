"""The parts of mpi4py, CuPy and hpcdist that are not simulated. Code may name them, but using one gives no verdict."""

from __future__ import annotations

import operator
import re
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import mpi4py

from hpcdist.functions.places import is_users_file
from hpcdist.functions.simulated.world import unsupported


class Stub:
    """Stands for the function, class or constant `name`."""

    def __init__(self, name: str, *arguments: object, **keywords: object) -> None:
        if "_name" in vars(self):  # as in `MPI.pickle.__init__(dumps, loads)`
            self.refuse()
        self._name = name

    def refuse(self, *arguments: object, **keywords: object) -> NoReturn:
        """End the call without a verdict."""
        unsupported(self._name)

    __call__ = __bool__ = __index__ = __format__ = __str__ = __reduce_ex__ = __enter__ = __exit__ = refuse
    __len__ = __iter__ = __next__ = __contains__ = __getitem__ = __setitem__ = __delitem__ = refuse
    __mro_entries__ = __instancecheck__ = __subclasscheck__ = __lt__ = __gt__ = __le__ = __ge__ = refuse
    __add__ = __sub__ = __mul__ = __truediv__ = __floordiv__ = __mod__ = __divmod__ = __pow__ = refuse
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rfloordiv__ = __rmod__ = __rdivmod__ = __rpow__ = refuse
    __and__ = __xor__ = __lshift__ = __rshift__ = __rand__ = __rxor__ = __rlshift__ = __rrshift__ = refuse
    __neg__ = __pos__ = __abs__ = __invert__ = __round__ = refuse

    def _refuse_outside_annotations(self) -> None:
        if sys._getframe(2).f_globals.get("__name__") != "typing":
            self.refuse()

    def __eq__(self, other: object) -> bool:
        if self is not other and type(other) is not object:  # such as `IN_PLACE`, which equals only itself
            self._refuse_outside_annotations()
        return self is other

    def __hash__(self) -> int:
        self._refuse_outside_annotations()
        return id(self)

    def __getattribute__(self, name: str) -> Any:
        if name == "__class__" and is_users_file(sys._getframe(1).f_code.co_filename):  # `isinstance` asks for it
            self.refuse()
        return super().__getattribute__(name)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return _stub(f"{self._name}.{name}")

    def __or__(self, other: object) -> Stub:  # in an annotation
        return self

    __ror__ = __or__


@cache
def _stub(name: str) -> Any:
    """Return the one stub of this name. That of an exception is a class, which an `except` clause needs."""
    return type(name, (Exception,), {}) if name.endswith(("Error", "Exception", "Warning")) else Stub(name)


@cache
def declared_names(owner: str = "") -> list[str]:
    """Return the public names of a class in the installed `mpi4py.MPI`, or of the module itself."""
    text = Path(mpi4py.__file__).with_name("MPI.pyi").read_text()
    if owner:
        text = "".join(re.findall(rf"^class {owner}\b(.*?)(?=^\S|\Z)", text, re.MULTILINE | re.DOTALL))
    return re.findall(rf"^{'    ' if owner else ''}(?:def |class )?(?!__)(\w+)(?:[:(]| =)", text, re.MULTILINE)


def stub_in_mpi(name: str, *classes: str) -> Any:
    """Return the stub for an attribute of one of mpi4py's `classes`, or of its module. A typo is an AttributeError."""
    if not any(name in declared_names(owner) for owner in classes or [""]):
        owner = f"{classes[0]!r} object" if classes else "module 'mpi4py.MPI'"
        raise AttributeError(f"{owner} has no attribute {name!r}")
    return _stub(name if classes else f"MPI.{name}")


def _is_simulated(kind: type) -> bool:
    return kind.__module__.startswith(f"{__package__}.")


class Imitation:
    """The base of each class that stands for mpi4py's of the same name. What it lacks of that one is a `Stub`."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        if _is_simulated(cls):
            for name in declared_names(cls.__name__):
                if not hasattr(cls, name):
                    setattr(cls, name, Stub(name))
        else:
            for name in vars(cls):
                cls._require_unused(name)

    @classmethod
    def _require_unused(cls, name: str) -> None:
        """Give no verdict if a subclass of the user's takes a name on which the simulation relies."""
        is_internal = name in ("rank", "size") or (name.startswith("_") and not name.startswith("__"))
        if is_internal and any(name in vars(base) for base in cls.__mro__ if _is_simulated(base)):
            unsupported(f"a subclass with its own {name}")

    def __setattr__(self, name: str, value: object) -> None:
        if sys._getframe(1).f_globals.get("__package__") != __package__:
            require_simulated(getattr(self, name, None) if _is_simulated(type(self)) else None)
            if name.startswith("_"):
                self._require_unused(name)
            if _is_simulated(type(self)) and not hasattr(self, name):
                raise AttributeError(f"'mpi4py.MPI.{type(self).__name__}' object has no attribute {name!r}")
        super().__setattr__(name, value)


def require_simulated(value: object) -> None:
    """End the call without a verdict if an argument is a `Stub`."""
    if isinstance(value, Stub):
        value.refuse()


def c_int(value: Any) -> int:
    """Convert an argument as mpi4py does for C's `int`, which includes truncating a float."""
    number = int(value) if hasattr(value, "__int__") else operator.index(value)
    if not -(1 << 31) <= number < 1 << 31:
        raise OverflowError("value too large to convert to int")
    return number


def c_ints(values: Sequence[int], length: int | None = None) -> list[int]:
    """Convert a sequence as mpi4py does for an array of integers, which may need a certain `length`."""
    if length not in (None, len(values)):
        raise ValueError(f"expecting {length} items, got {len(values)}")
    return [operator.index(values[index]) for index in range(len(values))]
