"""The parts of mpi4py, CuPy and hpcdist that are not simulated. Code may name them, but using one gives no verdict."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import mpi4py

from hpcdist.functions.simulated.world import unsupported


class Stub:
    """Stands for the function, class or constant `name`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def refuse(self, *arguments: object, **keywords: object) -> NoReturn:
        """End the call without a verdict."""
        unsupported(self._name)

    __call__ = __bool__ = __index__ = __iter__ = __getitem__ = __mro_entries__ = refuse
    __add__ = __radd__ = __mul__ = __rmul__ = __lt__ = __gt__ = __le__ = __ge__ = refuse

    def __getattr__(self, name: str) -> Stub:
        if name.startswith("__"):
            raise AttributeError(name)
        return Stub(f"{self._name}.{name}")

    def __or__(self, other: object) -> Stub:  # in an annotation
        return self

    __ror__ = __or__


@cache
def _declarations() -> dict[str, str]:
    """Return the text that declares each class of the installed mpi4py, and under "" that of the whole module."""
    text = Path(mpi4py.__file__).with_name("MPI.pyi").read_text()
    return {"": text} | dict(re.findall(r"^class (\w+)(.*?)(?=^\S|\Z)", text, re.MULTILINE | re.DOTALL))


def stub_in_mpi(name: str, *classes: str) -> Stub:
    """Return the stub for an attribute of one of mpi4py's `classes`, or of its module. A typo is an AttributeError."""
    indent = "    " if classes else ""
    declaration = re.compile(rf"^{indent}(def |class )?{re.escape(name)}\b", re.MULTILINE)
    if name.startswith("__") or not any(
        declaration.search(_declarations().get(owner, "")) for owner in classes or [""]
    ):
        owner = f"{classes[0]!r} object" if classes else "module 'mpi4py.MPI'"
        raise AttributeError(f"{owner} has no attribute {name!r}")
    return Stub(name if classes else f"MPI.{name}")


class _ImitationType(type):
    def __getattr__(cls, name: str) -> Any:
        return stub_in_mpi(name, *(base.__name__ for base in cls.__mro__))


class Imitation(metaclass=_ImitationType):
    """The base of each class that stands for mpi4py's of the same name. What it lacks of that one is a `Stub`."""

    def __getattr__(self, name: str) -> Any:
        return stub_in_mpi(name, *(base.__name__ for base in type(self).__mro__))


def require_simulated(value: object) -> None:
    """End the call without a verdict if an argument is a `Stub`."""
    if isinstance(value, Stub):
        value.refuse()
