"""Analyze the user's source: the numbers that it names, and the lines that no call has reached."""

from __future__ import annotations

import ast
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import coverage

from hpcdist.functions.places import is_users_file
from hpcdist.util.paths import PACKAGE

ARITHMETIC = ast.BinOp, ast.Constant, ast.Name, ast.operator, ast.Load
LOGGING = {"print", "debug", "info", "warn", "warning", "error", "Abort", "exit"}
COLLECTIVES = {"allreduce", "reduce", "allgather", "gather", "bcast", "scatter", "alltoall", "scan", "exscan"}
CLOCKS = {"Wtime", "time", "monotonic", "perf_counter"}
Function = ast.FunctionDef | ast.AsyncFunctionDef


class UsersCode:
    """The user's files. coverage.py measures them in all threads that start until `stop`."""

    def __init__(self) -> None:
        self._own = PACKAGE + os.sep
        self._coverage = coverage.Coverage(data_file=None, config_file=False, omit=[f"{self._own}*"])
        self._coverage.clear_exclude()
        self._trees: dict[str, ast.Module] = {}
        self._globals: dict[str, dict[str, Any]] = {}
        self._is_measuring = True
        self._coverage.start()

    def add(self, modules: Iterable[ModuleType]) -> None:
        """Take note of those `modules` that are the user's."""
        for module in modules:
            file = getattr(module, "__file__", None) or ""
            if file not in self._trees and is_users_file(file) and not file.startswith(self._own):
                self._trees[file] = ast.parse(Path(file).read_bytes())
                self._globals[file] = {name: value for name, value in vars(module).items() if type(value) is int}

    def stop(self) -> None:
        """Stop measuring, which slows all code down."""
        if self._is_measuring:
            self._is_measuring = False
            self._coverage.stop()

    def numbers(self) -> set[int]:
        """Return the whole numbers in the files, including those such as `64 * KiB`."""
        found = set()
        for file, tree in self._trees.items():
            found |= {*self._globals[file].values()}
            for node in ast.walk(tree):
                if isinstance(node, ast.Constant | ast.BinOp) and all(
                    isinstance(each, ARITHMETIC) for each in ast.walk(node)
                ):
                    with suppress(Exception):  # it has a variable, or is no number
                        value = eval(ast.unparse(node), {"__builtins__": {}}, self._globals[file])
                        found |= {int(value)} if isinstance(value, int | float) else set()
        return found

    def unreached(self) -> list[tuple[str, ast.stmt]]:
        """Return the file and the first statement of each block that has not run, and could change a result."""
        missing = {file: {*self._coverage.analysis2(file)[3]} for file in self._trees}
        functions = [(file, node) for file, tree in self._trees.items() for node in ast.walk(tree)]
        bodies = {(file, node): _body_of(node) for file, node in functions if isinstance(node, Function)}
        entered = {key for key, body in bodies.items() if body and body[0].lineno not in missing[key[0]]}
        blocks = [(file, block) for file, node in entered for block in _skipped(bodies[file, node], missing[file])]
        # A function that has never run counts if running code names it, as in `(ring if is_long else tree)(...)`.
        names = {name for file, node in entered for name in _names_in(node, missing[file])}
        # So does one in a table that it names, unless that is a callback for freeing the job's communicator.
        for table in (node for tree in self._trees.values() for node in tree.body if isinstance(node, ast.Assign)):
            if names.intersection(map(ast.unparse, table.targets)):
                names.update(() if "keyval" in ast.unparse(table.value) else _names_in(table.value, set()))
        blocks += [
            (file, body) for (file, node), body in bodies.items() if node.name in names and (file, node) not in entered
        ]
        found = [(file, block[0]) for file, block in blocks if block and _matters(block)]
        found += [(file, choice) for file, node in entered for choice in _timed_choices(node)]
        return sorted(found, key=lambda each: (each[0], each[1].lineno))


def _body_of(function: Function) -> list[ast.stmt]:
    """Return the statements that coverage.py measures."""
    body = function.body[1:] if ast.get_docstring(function) is not None else function.body
    return [node for node in body if not isinstance(node, ast.Global | ast.Nonlocal)]


def _skipped(block: list[ast.stmt], missing: set[int]) -> Iterator[list[ast.stmt]]:
    """Yield the rest of each block from its first statement that has not run. Inner functions are left out."""
    for index, node in enumerate(block):
        if node.lineno in missing:
            yield block[index:]
            return
        if isinstance(node, Function):
            continue
        inner = [*getattr(node, "handlers", ()), *getattr(node, "cases", ())]
        bodies = [getattr(node, name, []) for name in ("body", "orelse", "finalbody")]
        for body in [*bodies[_is_trivial_case(node) :], *(each.body for each in inner)]:
            yield from _skipped(body, missing)


def _timed_choices(function: Function) -> Iterator[ast.stmt]:
    """Yield the loops and conditional assignments that depend on a clock. No simulated rank is late enough for them."""
    timed = {*CLOCKS}

    def is_timed(node: ast.AST) -> bool:
        return not timed.isdisjoint(map(_name_of, ast.walk(node)))

    statements = (node for node in ast.walk(function) if isinstance(node, ast.Assign | ast.While))
    for node in sorted(statements, key=lambda node: node.lineno):
        if isinstance(node, ast.While):
            if is_timed(node.test):
                yield node
        elif is_timed(node.value):
            timed.update(target.id for target in node.targets if isinstance(target, ast.Name))
            if any(isinstance(each, ast.IfExp) and is_timed(each.test) for each in ast.walk(node)):
                yield node


def _is_trivial_case(node: ast.stmt) -> bool:
    """Return whether `node` returns at once for one rank or no element, as `if comm.size == 1: return` does."""
    match node:
        case ast.If(test, [ast.Return()]):
            return _asks_if_few(test) and not any(isinstance(each, ast.Call) for each in ast.walk(node.body[0]))
    return False


def _asks_if_few(test: ast.expr) -> bool:
    match test:
        case ast.BoolOp(ast.Or(), parts):
            return all(map(_asks_if_few, parts))
        case ast.Compare(_, [ast.Eq() | ast.Lt() | ast.LtE()], [ast.Constant(0 | 1 | 2)]):
            return True
        case ast.UnaryOp(ast.Not(), ast.Attribute(attr="size") | ast.Call(ast.Name("len"))):
            return True
    return False


def _matters(block: list[ast.stmt]) -> bool:
    """Return whether a block does more than log or fail."""
    if isinstance(block[-1], ast.Raise):
        return False
    called = (each.func for node in block for each in ast.walk(node) if isinstance(each, ast.Call))
    if any(_name_of(function).lower() in COLLECTIVES for function in called):
        return True
    calls = [
        node.value.func if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) else node for node in block
    ]
    return not all(_name_of(node) in LOGGING or isinstance(node, ast.Pass | ast.Assert) for node in calls)


def _name_of(node: ast.AST) -> str:
    return getattr(node, "attr", getattr(node, "id", ""))


def _names_in(node: ast.AST, missing: set[int]) -> Iterator[str]:
    """Yield the names that the statements in `node` have read."""
    for child in ast.iter_child_nodes(node):
        if not (isinstance(child, ast.stmt) and child.lineno in missing):
            if isinstance(getattr(child, "ctx", None), ast.Load):
                yield _name_of(child)
            yield from _names_in(child, missing)
