"""Read and write MPI control variables (MPI_T cvars) through ctypes, because mpi4py has no binding for MPI_T."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from ctypes import byref, c_int, c_void_p, create_string_buffer
from functools import cache

from mpi4py import MPI

from hpcdist._version import require

require("mpi4py")  # here, because every use of MPI but the drop-in imports this module

TEXT = 1 << 14  # buffer size in bytes for names, descriptions and string values
MPICH_TUNING = "MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM", "MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE"


@cache
def _library() -> ctypes.CDLL:
    """Return the MPI library that mpi4py loaded, with its MPI_T interface initialized."""
    loaded = ctypes.CDLL(MPI.__file__)  # symbol lookup also searches the libraries that mpi4py is linked against
    # Open MPI applies the thread level requested here to all of MPI. A lower level than the current one would disable
    # locks that other threads rely on.
    _check(loaded.MPI_T_init_thread(MPI.Query_thread(), byref(c_int())), "MPI_T_init_thread")
    return loaded


def _check(code: int, what: str) -> None:
    if code != MPI.SUCCESS:
        raise OSError(f"{what}: the MPI library returned error code {code}")


class Control:
    """Handle to an MPI_T control variable.

    Writes are local to the process; to keep a variable equal on all ranks, set it on every rank.

    Args:
        name: Name of the variable in the MPI library.

    Raises:
        LookupError: If the library has no such variable or does not provide MPI_T.
    """

    def __init__(self, name: str):
        self.name, index, handle = name, c_int(), c_void_p()
        try:
            exists = _library().MPI_T_cvar_get_index(name.encode(), byref(index)) == MPI.SUCCESS
        except AttributeError:
            raise LookupError("this MPI library does not export the MPI_T functions") from None
        if not exists:
            raise LookupError(f"this MPI library has no control variable {name}")
        self.length = c_int()
        code = _library().MPI_T_cvar_handle_alloc(index, None, byref(handle), byref(self.length))
        _check(code, name)
        self.handle = handle
        self._describe(index)

    def _describe(self, index: c_int) -> None:
        name, text = create_string_buffer(TEXT), create_string_buffer(TEXT)
        self._enumeration = c_void_p()
        code = _library().MPI_T_cvar_get_info(
            index, name, byref(c_int(TEXT)), byref(c_int()), byref(c_void_p()), byref(self._enumeration),
            text, byref(c_int(TEXT)), byref(c_int()), byref(c_int()),
        )  # fmt: skip
        _check(code, self.name)
        self.description = text.value.decode(errors="replace")

    @property
    def value(self) -> int:
        """The current value of an integer or boolean variable."""
        buffer = (c_int * 2)()  # the library may write a bool, or a type wider than int
        _check(_library().MPI_T_cvar_read(self.handle, buffer), self.name)
        return buffer[0]

    @value.setter
    def value(self, value: int) -> None:
        _check(_library().MPI_T_cvar_write(self.handle, (c_int * 2)(value)), self.name)

    @property
    def text(self) -> str:
        """The current value of a string variable."""
        buffer = create_string_buffer(max(TEXT, self.length.value))
        _check(_library().MPI_T_cvar_read(self.handle, buffer), self.name)
        return buffer.value.decode(errors="replace")

    def labels(self) -> dict[str, int]:
        """Return the variable's enumeration as a mapping from name to value; empty if it has none."""
        if not self._enumeration.value:
            return {}
        count, buffer = c_int(), create_string_buffer(TEXT)
        _check(_library().MPI_T_enum_get_info(self._enumeration, byref(count), buffer, byref(c_int(TEXT))), self.name)
        names = {}
        for number in range(count.value):
            value = c_int()
            code = _library().MPI_T_enum_get_item(self._enumeration, number, byref(value), buffer, byref(c_int(TEXT)))
            _check(code, self.name)
            names[buffer.value.decode()] = value.value
        return names


def value_of(name: str) -> int | None:
    """Return the value of the integer control variable `name`, or None if this MPI library does not expose it."""
    try:
        return Control(name).value
    except (LookupError, OSError):
        return None


def is_tuned() -> bool:
    """Return whether a tuning file or a forced algorithm may override Open MPI's or MPICH's choice of all-reduce."""
    return bool(value_of("coll_tuned_use_dynamic_rules")) or any(map(os.environ.get, MPICH_TUNING))


def text_of(name: str) -> str | None:
    """Return the value of the string control variable `name` ("" if unset), or None if MPI does not expose it."""
    try:
        return Control(name).text
    except (LookupError, OSError):
        return None


@contextmanager
def setting(values: Mapping[Control, int]) -> Iterator[None]:
    """Set control variables for the duration of a `with` block, then restore their previous values."""
    before = {control: control.value for control in values}
    try:
        for control, value in values.items():
            control.value = value
        yield
    finally:
        for control, value in before.items():
            control.value = value
