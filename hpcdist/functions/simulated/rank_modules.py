"""Give each simulated rank its own copies of the user's modules, whose globals may hold its rank or its buffers."""

from __future__ import annotations

import random
import sys
from importlib import _bootstrap
from types import ModuleType
from typing import Any

import numpy as np

from hpcdist.functions.places import is_users_file

_SHARED: set[str] = set()  # the names of the modules that all ranks use
# For each global random generator, the functions that get, set and draw its state.
GENERATORS: dict[ModuleType, tuple[Any, Any, Any]] = {
    random: (random.getstate, random.setstate, random.seed),
    np.random: (np.random.get_state, np.random.set_state, np.random.seed),
}


def share_loaded_modules() -> None:
    """Let all ranks use the modules that are loaded now."""
    _SHARED.update(sys.modules)


class RankModules:
    """The modules of one rank. They are in `sys.modules` only while it has its turn.

    Attributes:
        seeded: The state of each of the `GENERATORS` that the rank has seeded.
    """

    def __init__(self) -> None:
        self.modules: dict[str, ModuleType] = {}
        self.seeded: dict[ModuleType, Any] = {}
        self._import_locks: dict[str, Any] = {}  # a rank may wait for the others in the middle of an import

    def enter(self) -> None:
        """Begin a turn."""
        sys.modules.update(self.modules)
        vars(_bootstrap)["_module_locks"] = self._import_locks
        for generator, state in self.seeded.items():
            GENERATORS[generator][1](state)

    def leave(self) -> None:
        """End a turn."""
        if len(sys.modules) != len(_SHARED) + len(self.modules):
            self._sort_new_modules()
        for name in self.modules:
            sys.modules.pop(name, None)
        for generator in self.seeded:
            get_state, _, reseed = GENERATORS[generator]
            self.seeded[generator] = get_state()
            reseed()

    def _sort_new_modules(self) -> None:
        _SHARED.intersection_update(sys.modules)
        loaded = {name: module for name, module in sys.modules.copy().items() if name not in _SHARED}
        packages = {name.partition(".")[0] for name, module in loaded.items() if _may_hold_a_rank(module)}
        packages -= {"hpcdist", "mpi4py", *_SHARED}
        self.modules = {name: module for name, module in loaded.items() if name.partition(".")[0] in packages}
        _SHARED.update(loaded.keys() - self.modules.keys())


def _may_hold_a_rank(module: object) -> bool:
    """Return whether `module` is the user's own, or an installed one that imports MPI."""
    names = getattr(module, "__dict__", {})
    return is_users_file(names.get("__file__") or "") or names.get("MPI", module) is sys.modules.get("mpi4py.MPI")
