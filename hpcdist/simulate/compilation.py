"""Compile the simulator with Numba, and cache the result in a private directory.

Numba's default cache would not do. It holds pickles that follow the umask, and it notices neither edits to imported
modules nor settings such as NUMBA_BOUNDSCHECK. Importing this module imports Numba, which is slow.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from xxhash import xxh3_64

from hpcdist.util.caches import user_cache

numba: Any
try:
    import numba
except ImportError:  # also raised by a Numba that does not support the installed NumPy
    numba = None

HERE = Path(__file__).parent
SOURCES: Sequence[Path] = (HERE / "compilation.py", HERE / "flow_loops.py", HERE / "flows.py")


def is_enabled() -> bool:
    """Return whether Numba is installed and NUMBA_DISABLE_JIT is not set."""
    return numba is not None and not numba.config.DISABLE_JIT


def inner(function: Callable) -> Any:
    """Compile a function that only compiled code calls. Omitting its wrappers halves the compile time."""
    if not is_enabled():
        return function
    return numba.njit(no_cpython_wrapper=True, no_cfunc_wrapper=True, error_model="numpy")(function)


def entry_point(signature: str, function: Callable) -> Any:
    """Compile a function that Python calls, or load it from the cache. Without a usable cache, only compile it."""
    if not is_enabled():
        return function
    with suppress(OSError, RuntimeError, EOFError, pickle.UnpicklingError):
        return _cached(signature, function, _private_folder())
    return numba.njit(signature, nogil=True)(function)


def _cached(signature: str, function: Callable, folder: Path) -> Any:
    before, numba.config.CACHE_DIR = numba.config.CACHE_DIR, str(folder)
    try:
        dispatcher = numba.njit(nogil=True, cache=True)(function)
    finally:
        numba.config.CACHE_DIR = before
    if not Path(dispatcher.stats.cache_path).is_relative_to(folder):
        raise OSError(f"Numba chose another cache than {folder}")
    dispatcher.compile(signature)
    dispatcher.disable_compile()
    return dispatcher


def _private_folder() -> Path:
    """Create and return a cache directory that only this user can access.

    It is in NUMBA_CACHE_DIR if that is set, or else in the package's `__pycache__`; failing that, in the user's cache.

    Raises:
        OSError: If no such directory can be created.
    """
    name = f"hpcdist-simulator-{os.geteuid()}-{_digest()}"
    parents = [Path(os.environ.get("NUMBA_CACHE_DIR") or HERE / "__pycache__")]
    with suppress(OSError):  # the user may have no home directory
        parents.append(user_cache())
    for folder in (parent / name for parent in parents):
        with suppress(OSError):
            folder.mkdir(0o700, parents=True, exist_ok=True)
            status = folder.lstat()
            if status.st_uid == os.geteuid() and not status.st_mode & 0o077 and os.access(folder, os.W_OK):
                return folder
    raise OSError("no private cache directory")


def _digest() -> str:
    """Hash what the machine code depends on: the sources, the CPU, and Numba's version and settings."""
    from llvmlite.binding import get_host_cpu_features, get_host_cpu_name

    numba.config.reload_config()
    settings = sorted(
        (name, value)
        for name, value in vars(numba.config).items()
        if name.isupper() and isinstance(value, int | str) and "THREAD" not in name and "CACHE" not in name
    )
    processor = get_host_cpu_name(), get_host_cpu_features().flatten()
    state = xxh3_64(f"{numba.__version__} {processor} {settings}".encode())
    for source in SOURCES:
        state.update(source.read_bytes())
    return state.hexdigest()
