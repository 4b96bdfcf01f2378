"""The base of mpi4py's datatypes, requests and messages, and the exception of a call that MPI refuses."""

from __future__ import annotations

from typing import Any, Self

from hpcdist.functions.simulated.stubs import Imitation, require_simulated, stub_in_mpi

CONSTANTS: dict[str, Any] = {}  # the predefined handles, by their names in `MPI`


class MpiError(RuntimeError):
    """Stands for `MPI.Exception`."""

    def __getattr__(self, name: str) -> Any:
        return stub_in_mpi(name, "Exception")


MpiError.__qualname__ = "MPI.Exception"


def _constant(name: str) -> Any:
    return CONSTANTS[name]


class Handle(Imitation):
    """Refers to an object of MPI, or is null. A copy refers to the same object. As in mpi4py, it is unhashable."""

    __slots__ = ("__weakref__", "_target")
    _target: Any

    def __new__(cls, other: Handle | None = None) -> Self:
        """Return a copy of `other`, or a null handle."""
        require_simulated(other)
        if other is not None and not (isinstance(other, Handle) and issubclass(cls, other._kind())):
            raise TypeError(f"{cls.__name__}() takes another {cls.__name__}, got {type(other).__name__}")
        return cls._of(None if other is None else other._target)

    @classmethod
    def _kind(cls) -> type:
        return cls.__mro__[cls.__mro__.index(Handle) - 1]

    @classmethod
    def _of(cls, target: Any) -> Self:
        handle = object.__new__(cls)
        object.__setattr__(handle, "_target", target)
        return handle

    def _make_null(self) -> None:
        object.__setattr__(self, "_target", None)

    def __bool__(self) -> bool:
        return self._target is not None

    def __eq__(self, other: object) -> bool:
        require_simulated(other)
        return isinstance(other, Handle) and self._target is other._target and self._kind() is other._kind()

    def __reduce__(self) -> tuple[Any, ...]:
        for name, constant in CONSTANTS.items():
            if constant is self:
                return _constant, (name,)
        for constant in CONSTANTS.values():
            if constant == self:
                return type(self), (constant,)
        raise ValueError("cannot serialize object")
