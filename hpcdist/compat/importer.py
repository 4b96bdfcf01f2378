"""Import hook that resolves the old module paths and module-level names listed in `aliases`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

from hpcdist.compat.aliases import ALIASES, MOVED_PACKAGES
from hpcdist.compat.deprecation import warn_deprecated

PACKAGE = "hpcdist"
MAIN = "__main__"


def install() -> None:
    """Install the import hook that keeps deprecated module paths and names working. `import hpcdist` calls this."""
    if not any(isinstance(finder, AliasFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, AliasFinder(ALIASES))


def nested(name: str) -> str:
    """Return the path that the module `name` has if it is in one of the `MOVED_PACKAGES`, and otherwise `name`."""
    root, _, path = name.partition(".")
    package, dot, rest = path.partition(".")
    if root != PACKAGE or package not in MOVED_PACKAGES:
        return name
    return f"{PACKAGE}.{MOVED_PACKAGES[package]}{dot}{rest}"


class AliasFinder:
    """Meta path finder for moved modules, and for modules that have renamed attributes.

    Args:
        aliases: The table of aliases; see `aliases.ALIASES` for its syntax.
    """

    def __init__(self, aliases: dict[str, str]) -> None:
        self._moved: dict[str, str] = {}
        self._programs: dict[str, str] = {}
        self._attributes: dict[str, dict[str, str]] = {}  # module -> old attribute -> "module" or "module:name"
        for short_old, short_new in aliases.items():
            new = f"{PACKAGE}.{short_new}"
            module, _, name = f"{PACKAGE}.{short_old}".partition(":")
            attributes = self._attributes.setdefault(nested(module if name else module.rpartition(".")[0]), {})
            if name == MAIN:
                self._programs[f"{module}.{MAIN}"] = new
            elif name:
                attributes[name] = new
            else:
                self._moved[module] = attributes[module.rpartition(".")[2]] = new
            while module := module.rpartition(".")[0]:  # its parent packages may be gone as well
                self._attributes.setdefault(nested(module), {})

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a module spec if the module `name` has moved or has renamed attributes, and otherwise None."""
        loader: Any
        if name in self._programs:
            loader = _ProgramLoader(self._programs[name])
            return ModuleSpec(name, loader, origin=name)
        if name in self._moved:
            loader = _MovedLoader(self._moved[name])
            return ModuleSpec(name, loader, origin=name)
        if (new := nested(name)) != name:
            if (spec := find_spec(new)) is None:
                return None
            loader = _MovedLoader(new)
            return ModuleSpec(name, loader, origin=name, is_package=spec.submodule_search_locations is not None)
        if name not in self._attributes:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.loader is None:  # the module is gone, or only a stale __pycache__ is left of it
            spec = ModuleSpec(name, None, is_package=True)
        loader = _AttributeLoader(spec.loader, self._attributes[name])
        spec.loader = loader
        return spec


def resolve(target: str) -> Any:
    """Import and return `module` or `module:name`."""
    module, _, name = target.partition(":")
    return getattr(import_module(module), name) if name else import_module(module)


class _MovedLoader:
    """A loader that makes a module's old import path refer to the same module object as its new path."""

    def __init__(self, new: str) -> None:
        self._new = new

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        warn_deprecated(module.__name__, self._new)
        sys.modules[module.__name__] = import_module(self._new)

    def get_code(self, name: str) -> CodeType:
        """Return the code of the module at its new path, so that `python -m OLD_PATH` still works."""
        warn_deprecated(f"python -m {name}", f"python -m {self._new}")
        spec: Any = find_spec(self._new)
        return spec.loader.get_code(self._new)


class _ProgramLoader:
    """A loader that keeps `python -m` working for a removed `__main__` module by running its replacement command."""

    def __init__(self, command: str) -> None:
        self._command = command

    def get_code(self, name: str) -> CodeType:
        return compile(f"from {__name__} import resolve\nresolve({self._command!r})()", name, "exec")


class _AttributeLoader:
    """A loader that imports a module as usual, then adds a `__getattr__` that resolves its deprecated names.

    If the module no longer exists, an empty one is created that has only the deprecated names.
    """

    def __init__(self, loader: Any, attributes: dict[str, str]) -> None:
        self._loader, self._attributes = loader, attributes

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if self._loader is None:
            vars(module)["__all__"] = list(self._attributes)
        else:
            spec: Any = module.__spec__
            spec.loader = module.__loader__ = self._loader
            self._loader.exec_module(module)
        own = vars(module).get("__getattr__")

        def get(name: str) -> Any:
            if name in self._attributes:
                new = self._attributes[name]
                warn_deprecated(f"{module.__name__}.{name}", new.replace(":", "."))
                return resolve(new)
            if own is not None:
                return own(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        vars(module)["__getattr__"] = get
        if "__call__" in self._attributes:
            module.__class__ = _CallableModule


class _CallableModule(ModuleType):
    """A module that can be called like a function, for old code in which the module's name referred to a function."""

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return vars(self)["__getattr__"]("__call__")(*arguments, **keywords)
