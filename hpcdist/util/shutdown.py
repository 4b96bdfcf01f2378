"""Keep collectives working in `__del__` methods that run while Python shuts down.

By then Python has emptied `sys.modules` and refuses to load modules. But pickling an instance imports its module, and
NumPy imports its own modules for operations as simple as `str(dtype)`.
"""

from __future__ import annotations

import atexit
import builtins
import io
import sys
from types import ModuleType

# Standard modules hold the program's objects, so only those are kept that functions such as `pickle.dumps` import.
PACKAGES = ("hpcdist", "numpy", "msgspec", "array", "atexit", "builtins", "copyreg", "re")

_MODULES: dict[str, ModuleType] = {}


@atexit.register
def _remember_modules() -> None:
    _MODULES.update({name: module for name, module in sys.modules.copy().items() if name.split(".")[0] in PACKAGES})


def restore_imports() -> None:
    """If Python is shutting down, make the modules of `PACKAGES` that it had loaded importable again."""
    if sys.is_finalizing():
        sys.modules.update(_MODULES)
        vars(builtins).setdefault("open", io.open)  # which Python has removed by then
