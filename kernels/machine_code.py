"""On-disk cache of Numba-compiled machine code, which can be loaded without importing Numba.

Compiled functions live in modules named `*_loops`. These may import each other, but no other module imports them. The
functions take only 64-bit integers, including addresses. The first process that needs an uncached function compiles it.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import os
import re
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import IO, Any, NamedTuple

from xxhash import xxh3_64, xxh3_64_digest

from hpcdist.util.atomic_files import replacing
from hpcdist.util.caches import is_trusted, protect, user_cache

logger = logging.getLogger(__name__)

LOCK_SECONDS = 60.0  # the longest wait for another process that compiles
TRIAL_NBYTES = 1 << 18  # bytes; more than any object file
NOT_CACHED = "no cache has space for it, so set NUMBA_CACHE_DIR to a writable directory"
PACKAGE = Path(__file__).parents[1]
_IMPORT = re.compile(rf"^ *from ({PACKAGE.name}[\w.]*) import (\([^)]*\)|.*)", re.MULTILINE)
C, PYTHON = "for_c", "for_python"  # symbols that each object file exports
_LINKING = threading.RLock()  # threads may make their first calls together


class Code(NamedTuple):
    """A compiled function that is loaded into this process.

    Attributes:
        address: Function pointer, for calls from C or other compiled code.
        call: Python wrapper that takes the function's integer arguments and releases the GIL during the call.
    """

    address: int
    call: Callable[..., int]


@cache
def code_of(module: str, name: str) -> Code:
    """Load the compiled function `name` of `hpcdist.<module>`, compiling it first if it is not cached.

    Raises:
        ImportError: If Numba is not installed. A broken installation may raise other exceptions.
    """
    with _LINKING:
        from llvmlite.binding import JITLibraryBuilder

        library = JITLibraryBuilder().add_object_img(_object_file(module, name)).add_current_process()
        linked = library.export_symbol(C).export_symbol(PYTHON).link(_linker(), f"{module}.{name} {len(_METHODS)}")
        linked.detach()  # never unload the code: threads may still be running it at process exit
        return Code(linked[C], _python_function(name, linked[PYTHON]))


@cache
def _linker() -> Any:
    from llvmlite import binding

    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    return binding.create_lljit_compiler()


class _Method(ctypes.Structure):
    """The `PyMethodDef` struct, as declared in CPython's methodobject.h."""

    _fields_ = (
        ("name", ctypes.c_char_p),
        ("function", ctypes.c_void_p),
        ("flags", ctypes.c_int),
        ("doc", ctypes.c_char_p),
    )


_FASTCALL = 0x80  # METH_FASTCALL
_METHODS: list[_Method] = []  # keeps the structs alive, because the built-in functions point to them


def _python_function(name: str, address: int) -> Callable[..., int]:
    """Wrap the METH_FASTCALL entry point at `address` as a Python built-in function."""
    _METHODS.append(_Method(name.encode(), address, _FASTCALL, None))
    new = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.POINTER(_Method), ctypes.c_void_p, ctypes.c_void_p)
    return new(("PyCFunction_NewEx", ctypes.pythonapi))(ctypes.byref(_METHODS[-1]), None, None)


def _object_file(module: str, name: str) -> bytes:
    """Return a function's object code from the disk cache, compiling and caching it on a miss.

    A file lock lets one process compile for all. Without a writable cache, every process compiles.
    """
    file_name = f"{module}.{name}.o"
    for folder in candidate_folders(module):
        if cached := _read_cached(folder / file_name):
            return cached
    try:
        file = folder_of(module) / file_name
        lock = file.with_name("lock").open("w")
    except OSError:
        _say_compiling(NOT_CACHED)
        return _compile(module, name)
    with lock:
        _wait_for(lock)
        if cached := _read_cached(file):
            return cached
        if not _has_space(file):
            lock.close()  # the other processes would wait in vain
            _say_compiling(NOT_CACHED)
            return _compile(module, name)
        _say_compiling("it is cached for later runs, and `hpcdist precompile` does this in advance")
        made = _compile(module, name)
        with suppress(OSError), replacing(file) as draft:  # a full disk or quota only prevents caching
            draft.write_bytes(_checksum(file, made) + made)
            protect(draft)
        return made


def _wait_for(lock: IO[str]) -> None:
    """Take the lock, unless that takes more than `LOCK_SECONDS` or the file system has no locks."""
    deadline = time.monotonic() + LOCK_SECONDS
    while time.monotonic() < deadline:
        try:
            return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(0.02)
        except OSError:
            break
    return None


def _has_space(file: Path) -> bool:
    """Return whether the disk and the user's quota have space for an object file next to `file`."""
    try:
        with tempfile.TemporaryFile(dir=file.parent) as trial:
            trial.write(bytes(TRIAL_NBYTES))
            trial.flush()
            os.fsync(trial.fileno())  # NFS reports a full quota only now
    except OSError:
        return False
    return True


@cache
def _say_compiling(remark: str) -> None:
    logger.warning("hpcdist: compiling machine code, which takes several seconds; %s", remark)


def _checksum(file: Path, code: bytes) -> bytes:
    """Hash object code together with its place, so that a renamed file is not taken for another function."""
    return xxh3_64_digest(file.parent.name.encode() + file.name.encode() + code)


def _read_cached(file: Path) -> bytes:
    """Return the object code in a cache file, or empty bytes if it is missing, corrupt or open to other users."""
    with suppress(OSError), file.open("rb") as opened:
        cached = opened.read() if is_trusted(os.fstat(opened.fileno())) else b""
        if _checksum(file, cached[8:]) == cached[:8]:
            return cached[8:]
    return b""


def is_cached(module: str, name: str) -> bool:
    """Return whether a later process will find the function `name` of `hpcdist.<module>` in a cache."""
    return any(_read_cached(folder / f"{module}.{name}.o") for folder in candidate_folders(module))


def _compile(module: str, name: str) -> bytes:
    from hpcdist.kernels import native  # imported lazily because it imports Numba

    return native.object_file(getattr(import_module(f"{PACKAGE.name}.{module}"), name), C, PYTHON)


def candidate_folders(module: str) -> list[Path]:
    """Return the directories that may hold the compiled code of `hpcdist.<module>`, in order of preference.

    They are under NUMBA_CACHE_DIR if that is set, or else in the package's `__pycache__`, and in the user's cache
    directory. Their name depends on the module's source, the package modules it imports, and the CPU.
    """
    name = f"compiled-{_digest(PACKAGE.joinpath(*module.split('.')).with_suffix('.py'))}"
    chosen = os.environ.get("NUMBA_CACHE_DIR")
    folders = [Path(chosen) / f"hpcdist-{name}"] if chosen else [PACKAGE / "__pycache__" / name]
    with suppress(OSError):  # the user may have no home directory
        folders.append(user_cache() / name)
    return folders


@cache
def folder_of(module: str) -> Path:
    """Create and return the first of the `candidate_folders` that this user, and no other, can write to.

    Raises:
        OSError: If there is none.
    """
    folders = candidate_folders(module)
    for folder in folders:
        with suppress(OSError):
            folder.mkdir(0o755, parents=True, exist_ok=True)
            if not is_trusted(folder.stat()):
                logger.warning("hpcdist: not using the cache %s, because another user can write to it", folder)
                continue
            (folder / "lock").open("w").close()  # checks that the directory is writable
            return folder
    raise OSError(errno.EACCES, "no writable cache directory for compiled code; set NUMBA_CACHE_DIR", str(folders[-1]))


@cache
def _digest(source: Path) -> str:
    """Hash a source file, the hpcdist files it imports transitively, the llvmlite version and the CPU features."""
    import llvmlite
    from llvmlite.binding import get_host_cpu_features, get_host_cpu_name

    processor = f"{get_host_cpu_name()} {get_host_cpu_features().flatten()}"
    state = xxh3_64(f"{llvmlite.__version__} {processor}".encode())
    files = {source}
    left = [source]
    while left:
        new = _source(left.pop()).imports - files
        files |= new
        left += new
    for path in sorted(files):
        state.update(_source(path).text)
    return state.hexdigest()


class _Source(NamedTuple):
    text: bytes
    imports: frozenset[Path]  # the hpcdist source files that this file imports


@cache
def _source(file: Path) -> _Source:
    """Return the text of a source file and the hpcdist files that it imports. The result is cached."""
    text, found = file.read_bytes(), set()
    for module, names in _IMPORT.findall(text.decode()):
        place = PACKAGE.parent.joinpath(*module.split("."))
        for path in (place, *(place / name for name in re.findall(r"\w+", names))):
            found |= {each for each in (path.with_suffix(".py"), path / "__init__.py") if each.is_file()}
    return _Source(text, frozenset(found))
