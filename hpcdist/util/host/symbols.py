"""Find the C function that a shared library calls under some name."""

from __future__ import annotations

import ctypes
from ctypes import POINTER, c_char_p, c_int, c_size_t, c_void_p
from typing import Any


class _Object(ctypes.Structure):
    """The start of `dl_phdr_info`."""

    _fields_ = (("address", c_void_p), ("name", c_char_p))


class _Symbol(ctypes.Structure):
    """`Dl_info`."""

    _fields_ = (("file", c_char_p), ("base", c_void_p), ("name", c_char_p), ("address", c_void_p))


def address_for(library: str, name: str) -> int | None:
    """Return the address of the function `name` as the loader bound it for `library`, or None if there is none.

    A global symbol comes first if its file was loaded earlier, as a profiler in LD_PRELOAD is. One from a later file,
    such as the MPI stubs of a sequential solver, does not count.
    """
    process = ctypes.PyDLL(None)
    first, own = (ctypes.cast(getattr(scope, name, 0), c_void_p).value for scope in (process, ctypes.CDLL(library)))
    if first is None or own in (None, first):
        return own or first
    symbol, files = _Symbol(), _loaded_files(process)
    process.dladdr(c_void_p(first), ctypes.byref(symbol))
    later = files[files.index(library.encode()) + 1 :] if library.encode() in files else []
    return own if symbol.file in later else first


def _loaded_files(process: ctypes.PyDLL) -> list[bytes]:
    """Return the paths of the shared libraries in the order of their loading."""
    files = []

    @ctypes.PYFUNCTYPE(c_int, POINTER(_Object), c_size_t, c_void_p)
    def note(loaded: Any, *_: object) -> int:
        files.append(loaded.contents.name)
        return 0

    process.dl_iterate_phdr(note, None)
    return files
