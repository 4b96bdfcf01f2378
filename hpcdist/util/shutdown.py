"""The end of a process: finish background work, and keep collectives working in `__del__` methods.

When those run, Python has emptied `sys.modules` and refuses to load modules. But pickling an instance imports its
module, and NumPy imports its own modules for operations as simple as `str(dtype)`.
"""

from __future__ import annotations

import atexit
import builtins
import ctypes
import io
import logging
import os
import sys
from collections.abc import Callable
from types import ModuleType

logger = logging.getLogger(__name__)

# Standard modules hold the program's objects, so only those are kept that functions such as `pickle.dumps` import.
PACKAGES = ("hpcdist", "numpy", "msgspec", "webencodings", "array", "atexit", "builtins", "copyreg", "re", "typing")

_MODULES: dict[str, ModuleType] = {}

# For each background save, a function that waits a bounded time for it, and the real path of its directory.
UNFINISHED: dict[Callable[[], None], str] = {}
os.register_at_fork(after_in_child=UNFINISHED.clear)

CLEANUPS: set[Callable[[], None]] = set()  # each deletes a temporary file, and raises nothing
os.register_at_fork(after_in_child=CLEANUPS.clear)


def finish_work(directory: str | None = None) -> None:
    """Wait for this process's background saves, or for those to `directory`. This makes no MPI calls."""
    for finish, target in UNFINISHED.copy().items():
        if directory in (None, target):
            finish()


def fail_at_exit(message: str) -> None:
    """Log the error `message` now, and make this process exit with code 1 when it ends. This makes no MPI calls.

    Python ignores the exceptions of exit handlers, so the C library changes the code, after all of those handlers and
    MPI_Finalize. It also replaces the code of `sys.exit`: `STOPPED` would tell a job script that the work is saved.
    """
    _replace_exit_code(1)
    logger.error("hpcdist: %s", message)


def _replace_exit_code(code: int) -> None:
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc.exit, ctypes.c_void_p(code), None)  # the nested `exit` runs the remaining C handlers


@atexit.register
def clean_up() -> None:
    """Delete the job's temporary files, because it is about to end. This makes no MPI calls."""
    for cleanup in CLEANUPS.copy():
        cleanup()


@atexit.register
def _remember_modules() -> None:
    _MODULES.update({name: module for name, module in sys.modules.copy().items() if name.split(".")[0] in PACKAGES})


def restore_imports() -> None:
    """If Python is shutting down, make the modules of `PACKAGES` that it had loaded importable again."""
    if sys.is_finalizing():
        sys.modules.update(_MODULES)
        vars(builtins).setdefault("open", io.open)  # which Python has removed by then
