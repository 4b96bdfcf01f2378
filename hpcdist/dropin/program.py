"""Run a program in this process as the interpreter would: in a module that stays `__main__` until the process ends."""

from __future__ import annotations

import builtins
import os
import pkgutil
import runpy
import sys
from collections.abc import Sequence
from importlib.machinery import BuiltinImporter, SourceFileLoader, SourcelessFileLoader
from types import ModuleType
from typing import Any

_run_module_as_main: Any = vars(runpy)["_run_module_as_main"]  # the interpreter's own way to run `-m`
_LAUNCHERS: list[ModuleType] = []  # a module that is dropped from `sys.modules` must not be collected while it runs


def run(program: Sequence[str]) -> None:
    """Run `program`, which has the interpreter's arguments: a script, `-`, `-c CODE` or `-m MODULE`, and its own."""
    first, *arguments = program
    main = ModuleType("__main__")
    vars(main).update(__builtins__=builtins, __loader__=BuiltinImporter)
    if sys.version_info < (3, 14):
        main.__annotations__ = {}
    _LAUNCHERS.append(sys.modules["__main__"])
    sys.modules["__main__"] = main
    sys.argv[:] = [first, *arguments[first in ("-c", "-m") :]]
    if first == "-m":
        _run_module_as_main(arguments[0])
    elif first in ("-c", "-"):
        _set_first_path("")
        source, name = (arguments[0], "<string>") if first == "-c" else (sys.stdin.buffer.read(), "<stdin>")
        vars(main).update({} if first == "-c" else {"__file__": name, "__cached__": None})
        exec(compile(source, name, "exec", dont_inherit=True), vars(main))
    elif pkgutil.get_importer(path := os.path.join(os.getcwd(), first)):  # a directory or an archive
        sys.path[: not sys.flags.safe_path] = [path]
        _run_module_as_main("__main__", alter_argv=False)
    else:
        _run_script(path, main)


def _set_first_path(folder: str) -> None:
    if not sys.flags.safe_path:
        sys.path[0] = folder


def _run_script(path: str, main: ModuleType) -> None:
    _set_first_path(os.path.dirname(os.path.realpath(path)))
    loader = (SourcelessFileLoader if path.endswith(".pyc") else SourceFileLoader)("__main__", path)
    vars(main).update(__file__=path, __cached__=None, __loader__=loader)
    if isinstance(loader, SourceFileLoader):  # `get_code` would write a cache file
        code: Any = compile(loader.get_data(path), path, "exec", dont_inherit=True)
    else:
        code = loader.get_code("__main__")
    exec(code, vars(main))
