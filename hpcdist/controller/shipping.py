"""Pack the user's functions of a program for the hosts.

The functions are pickled separately from the graph. The controller can then schedule a program without importing or
running any of a client's code, and a host that cannot load the functions still takes part in the transfers.
"""

from __future__ import annotations

import copy
import io
import os
import pickle
import platform
import site
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from threading import Lock
from types import FunctionType, ModuleType
from typing import Any

import cloudpickle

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
    kernels = {node.number: node.function for node in graph.nodes if isinstance(node, Compute)}
    graph.replace_nodes(replace(node, function=_packed) if isinstance(node, Compute) else node for node in graph.nodes)
    file = io.BytesIO()
    try:
        with _by_value([] if same_script else _own_modules()):
            _Pickler(file, same_script).dump(kernels)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise ArgumentError(f"{graph.name} cannot be pickled for sending to the hosts: {error}") from error
    return replace(program, graph=graph, returned=None, functions=pickle.dumps((PYTHON, file.getvalue())))


def unpacked(program: Program) -> dict[int, Kernel]:
    """Return the functions of a packed program by graph node. This may import modules, and raise any exception."""
    python, content = pickle.loads(program.functions)
    if python != PYTHON:
        raise ImportError(f"the client runs {python} and this host {PYTHON}; functions need the same version")
    return pickle.loads(content)


def _packed(*_: object) -> None:
    raise RuntimeError("this function is packed; call `unpacked` first")


class _Pickler(cloudpickle.Pickler):
    """Pickles by name whatever the hosts can look up, and everything else by value."""

    def __init__(self, file: io.BytesIO, same_script: bool) -> None:
        super().__init__(file)
        self._same_script = same_script

    def reducer_override(self, value: Any) -> Any:
        """Return how to pickle `value`, or `NotImplemented` for the standard way."""
        if isinstance(value, Sharded):
            if self._hosts_have(value, value.name):
                return value.name
            return Sharded, (value.function, value.summed, None, value.sized)  # `like` is only used by the client
        if self._same_script and isinstance(value, FunctionType | type) and self._hosts_have(value, value.__qualname__):
            return NotImplemented
        return super().reducer_override(value)

    def _hosts_have(self, value: Any, name: str) -> bool:
        module = str(value.__module__)
        found: Any = sys.modules.get(module)
        for part in name.split("."):
            found = getattr(found, part, None)
        by_value = module.partition(".")[0] in ("__main__", *cloudpickle.list_registry_pickle_by_value())
        return found is value and (self._same_script or not by_value)


def _own_modules() -> list[ModuleType]:
    """Return the imported modules and packages that lie next to the client's script or in its working directory."""
    folders = {Path(each or os.curdir).resolve() for each in (sys.path[0], os.curdir)}
    folders -= {Path(each).resolve() for each in (*sysconfig.get_paths().values(), site.getusersitepackages())}
    found = []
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
