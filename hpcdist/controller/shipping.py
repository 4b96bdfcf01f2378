"""Pack the user's functions of a program for the hosts.

The functions are pickled separately from the graph. The controller can then schedule a program without importing or
running any of a client's code, and a host that cannot load the functions still takes part in the transfers.
"""

from __future__ import annotations

import copy
import importlib
import importlib.util
import io
import linecache
import marshal
import os
import pickle
import platform
import site
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import wraps
from pathlib import Path
from threading import Lock
from types import CodeType, FunctionType, ModuleType
from typing import Any

import cloudpickle

from hpcdist.controller.definitions import Definitions
from hpcdist.controller.trace import Kernel, Program, Sharded
from hpcdist.errors import ArgumentError
from hpcdist.graph.graph import Compute

PYTHON = f"{platform.python_implementation()} {sys.version_info.major}.{sys.version_info.minor}"
_REGISTRY = Lock()  # guards cloudpickle's global list of modules that it pickles by value


def packed(program: Program, same_script: bool) -> Program:
    """Return a program that has its functions as bytes, in `functions`, and none of the user's objects elsewhere.

    Args:
        program: The traced program.
        same_script: Whether the hosts run the client's script. They then look up its module-level functions by name,
            and these share the host's global variables. Otherwise the client's own code is sent.

    Raises:
        ArgumentError: A function or a constant cannot be pickled.
    """
    graph = copy.copy(program.graph)
    kernels: dict[int, Any] = {node.number: node.function for node in graph.nodes if isinstance(node, Compute)}
    graph.replace_nodes(replace(node, function=_packed) if isinstance(node, Compute) else node for node in graph.nodes)
    imported = {} if same_script else _imported_inside(kernels.values())
    pickler = _Pickler(file := io.BytesIO(), same_script)
    try:
        with _by_value([] if same_script else _own_modules()):
            pickler.dump((kernels, imported))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise ArgumentError(f"{graph.name} cannot be pickled for sending to the hosts: {error}") from error
    functions = pickle.dumps((PYTHON, file.getvalue(), pickler.sources))
    return replace(program, graph=graph, returned=None, functions=functions)


def looked_up(kernels: Iterable[Kernel]) -> list[Any]:
    """Return the functions and classes of `kernels` that hosts with the same script look up by name."""
    pickler = _Pickler(io.BytesIO(), same_script=True)
    pickler.dump([*kernels])
    return pickler.looked_up


def unpacked(program: Program) -> dict[int, Kernel]:
    """Return the functions of a packed program by graph node. This may import modules, and raise any exception."""
    python, content, _ = pickle.loads(program.functions)
    if python != PYTHON:
        raise ImportError(f"the client runs {python} and this host {PYTHON}; functions need the same version")
    kernels, imported = pickle.loads(content)
    if imported:
        for kernel in kernels.values():
            old = kernel.function
            kernel.function = Sharded(_with_modules(old.function, imported), old.summed, None, old.sized)
    return kernels


def source_lines(program: Program) -> AbstractContextManager[None]:
    """Return a context in which tracebacks show the client's source of a packed program, such as notebook cells."""
    sources = pickle.loads(program.functions)[2]
    return _overlaid(linecache.cache, {name: (0, None, lines, name) for name, lines in sources.items()})


@contextmanager
def _overlaid(table: dict[str, Any], entries: dict[str, Any]) -> Iterator[None]:
    """Add entries to a table of the interpreter temporarily, because other clients may use the same names."""
    hidden = {name: table[name] for name in entries if name in table}
    try:
        table.update(entries)
        yield
    finally:
        for name in entries:
            table.pop(name, None)
        table.update(hidden)


def _with_modules(function: Callable[..., Any], modules: dict[str, ModuleType]) -> Callable[..., Any]:
    @wraps(function)
    def call(*arguments: Any) -> Any:
        with _overlaid(sys.modules, modules):
            return function(*arguments)

    return call


def _imported_inside(kernels: Iterable[Kernel]) -> dict[str, ModuleType]:
    """Return the client's own modules that the functions import in their bodies, importing them if necessary."""
    roots = [each.function if isinstance(each, Sharded) else each for one in kernels for each in one.user_objects()]
    tried: set[str] = set()
    found: dict[str, ModuleType] = {}
    while names := [name for name in Definitions(roots).imports if name not in tried]:
        tried.update(names)
        for name in sorted(names):  # a package before its modules
            if name not in sys.modules and _can_import_own(name):
                try:
                    importlib.import_module(name)
                except Exception as error:
                    raise ArgumentError(
                        f"the client must import {name} to send it to the hosts, but that failed: {error!r}"
                    ) from error
        own = {module.__name__ for module in _own_modules()}
        found |= {name: sys.modules[name] for name in names if name in sys.modules and name.partition(".")[0] in own}
    return found


def _can_import_own(name: str) -> bool:
    """Return whether `name` is a module or package next to the client's script or in its working directory."""
    package = name.rpartition(".")[0]
    if package and not hasattr(sys.modules.get(package), "__path__"):
        return False
    top = importlib.util.find_spec(name.partition(".")[0])
    place = top and next(iter(top.submodule_search_locations or ()), top.origin if top.has_location else None)
    return bool(place and Path(place).parent.resolve() in _own_folders() and importlib.util.find_spec(name))


def _packed(*_: object) -> None:
    raise RuntimeError("this function is packed; call `unpacked` first")


class _Pickler(cloudpickle.Pickler):
    """Pickles by name whatever the hosts can look up, and everything else by value.

    Attributes:
        sources: The lines of each file or notebook cell from which code was pickled by value.
        looked_up: The functions and classes that were pickled by name.
    """

    def __init__(self, file: io.BytesIO, same_script: bool) -> None:
        super().__init__(file)
        self._same_script = same_script
        self.sources: dict[str, list[str]] = {}
        self.looked_up: list[Any] = []

    def reducer_override(self, value: Any) -> Any:
        """Return how to pickle `value`, or `NotImplemented` for the standard way."""
        if isinstance(value, Sharded):
            if self._hosts_have(value, value.name):
                self.looked_up.append(value.function)
                return value.name
            return Sharded, (value.function, value.summed, None, value.sized)  # `like` is only used by the client
        if self._same_script and isinstance(value, FunctionType | type) and self._hosts_have(value, value.__qualname__):
            self.looked_up.append(value)
            return NotImplemented
        if isinstance(value, CodeType):
            if value.co_filename not in self.sources:
                linecache.checkcache(value.co_filename)
                self.sources[value.co_filename] = linecache.getlines(value.co_filename)
            return marshal.loads, (marshal.dumps(value),)  # cloudpickle would drop the file name
        if (
            type(value) is ModuleType
            and value.__name__.partition(".")[0] in cloudpickle.list_registry_pickle_by_value()
        ):
            # Unlike cloudpickle, create the module before its contents, so that modules can import each other.
            return _new_module, (value.__name__,), {k: v for k, v in vars(value).items() if k != "__builtins__"}
        reduced = super().reducer_override(value)
        if not self._same_script and isinstance(value, type) and isinstance(reduced, tuple) and len(reduced) > 2:
            # Drop cloudpickle's tracking ID. With it, a host would update the class that queued runs still use.
            create, (*arguments, _, extra), *state = reduced
            return create, (*arguments, None, extra), *state
        return reduced

    def _hosts_have(self, value: Any, name: str) -> bool:
        module = str(value.__module__)
        found: Any = sys.modules.get(module)
        for part in name.split("."):
            found = getattr(found, part, None)
        by_value = module.partition(".")[0] in ("__main__", *cloudpickle.list_registry_pickle_by_value())
        return found is value and (self._same_script or not by_value)


def _new_module(name: str) -> ModuleType:
    return ModuleType(name)


def _own_folders() -> set[Path]:
    folders = {Path(each or os.curdir).resolve() for each in (sys.path[0], os.curdir)}
    return folders - {Path(each).resolve() for each in (*sysconfig.get_paths().values(), site.getusersitepackages())}


def _own_modules() -> list[ModuleType]:
    """Return the imported modules and packages that lie next to the client's script or in its working directory."""
    folders, found = _own_folders(), []
    for name, module in [*sys.modules.items()]:
        if "." in name or name in ("__main__", "hpcdist") or getattr(module, "__name__", None) != name:
            continue
        attributes = vars(module) if isinstance(module, ModuleType) else {}
        place = next(iter(attributes.get("__path__", ())), None) or attributes.get("__file__")
        is_source = "__path__" in attributes or str(place).endswith(".py")
        if place and is_source and Path(place).parent.resolve() in folders:
            found.append(module)
    return found


@contextmanager
def _by_value(modules: list[ModuleType]) -> Iterator[None]:
    with _REGISTRY:
        added = [each for each in modules if each.__name__ not in cloudpickle.list_registry_pickle_by_value()]
        for module in added:
            cloudpickle.register_pickle_by_value(module)
        try:
            yield
        finally:
            for module in added:
                cloudpickle.unregister_pickle_by_value(module)
