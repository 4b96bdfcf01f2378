"""Read the program's source: the statements of its functions, its loops, and the places that its expressions name."""

from __future__ import annotations

import ast
import linecache
import sysconfig
from collections.abc import Collection, Iterator
from functools import cache
from types import CodeType

from hpcdist.util.paths import PACKAGE

LIBRARIES = (*map(sysconfig.get_path, ("stdlib", "purelib", "platlib")), f"{PACKAGE}/")
LOOPS = "epochs", "enumerate"  # the methods of a run

Place = tuple[str, ...]  # a variable, and the attributes and constant keys below it


def named_place(node: ast.AST) -> Place:
    """Return the place that an expression names, or () if it computes its value."""
    match node:
        case ast.Name(name):
            return (name,)
        case ast.Attribute(owner, key) | ast.Subscript(owner, ast.Constant(str(key))) if named_place(owner):
            return (*named_place(owner), key)
        case ast.Subscript(owner):
            return named_place(owner)
        case ast.Call(ast.Attribute(owner, "resize_" | "resize_as_")):
            return named_place(owner)
    return ()


def last_name(node: ast.AST) -> str:
    """Return the name of a variable or an attribute, or ""."""
    return getattr(node, "attr", getattr(node, "id", ""))


def end_of_header(node: ast.stmt) -> int:
    """Return the last line of a statement above its body."""
    body = getattr(node, "body", None)
    return max(node.lineno, body[0].lineno - 1) if body else node.end_lineno or node.lineno


@cache
def loop_at(code: CodeType, line: int) -> ast.For | None:
    """Return the `for` statement whose header has this line."""
    loops = (each for each in nodes_of(code) if isinstance(each, ast.For))
    return next((each for each in loops if each.lineno <= line <= end_of_header(each)), None)


@cache
def assigned_once(code: CodeType, name: str) -> ast.expr | None:
    """Return the expression that a variable is assigned, if the function has no other source for it."""
    nodes = [*nodes_of(code)]
    stores = [
        each for each in nodes if isinstance(each, ast.Name) and each.id == name and isinstance(each.ctx, ast.Store)
    ]
    if len(stores) != 1 or name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]:
        return None
    return next((each.value for each in nodes if isinstance(each, ast.Assign) and stores[0] in each.targets), None)


@cache
def is_assigned(code: CodeType, name: str) -> bool:
    """Return whether a function assigns a variable."""
    nodes = nodes_of(code)
    return any(isinstance(each, ast.Name) and each.id == name and isinstance(each.ctx, ast.Store) for each in nodes)


@cache
def assigned_attributes(file: str) -> set[str]:
    """Return the names of the attributes that a file assigns."""
    attributes = (each for each in ast.walk(tree_of(file)) if isinstance(each, ast.Attribute))
    return {each.attr for each in attributes if isinstance(each.ctx, ast.Store)}


@cache
def drawn_with_next(file: str) -> set[str]:
    """Return the last name or key of each iterator that a file advances itself, as `it` for `next(self.it)`.

    That includes those that it zips with a run's loop. One that is built from `run.step` is left out, because the
    script positions it.
    """
    names: set[str] = set()
    positioned: set[str] = set()
    nodes = [*ast.walk(tree_of(file))]
    loops = (each.func for each in nodes if isinstance(each, ast.Call) and _is_loop_of_run(each))
    runs = {"run", *(name for each in loops for name in named_place(each)[-2:-1])}
    for node in nodes:
        match node:
            case ast.Call(ast.Name("next"), [iterator, *_]) | ast.Attribute(iterator, "__next__" | "send"):
                names.update(named_place(iterator)[-1:])
            case ast.Call(ast.Name("zip"), iterators) if any(map(_is_loop_of_run, iterators)):
                names.update(name for each in iterators for name in named_place(each)[-1:])
            case ast.Assign(targets, value) if _reads_position(value, runs, positioned):
                positioned.update(name for each in targets for name in named_place(each)[-1:])
    return names - positioned


def _is_loop_of_run(node: ast.expr) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in LOOPS


def _reads_position(value: ast.expr, runs: Collection[str], positioned: Collection[str]) -> bool:
    places = map(named_place, ast.walk(value))
    steps = {(run, "step") for run in runs}
    return any(place[-2:] in steps if place[1:] else place[0] in positioned for place in places if place)


def is_own_file(file: str) -> bool:
    """Return whether a source file belongs to the program, and not to a library."""
    return bool(file) and not (file.startswith(LIBRARIES) or "-packages/" in file)


def nodes_of(code: CodeType) -> Iterator[ast.AST]:
    """Yield the syntax nodes of the program's own function or module."""
    for statement in statements_of(code):
        yield from ast.walk(statement)


@cache
def statements_of(code: CodeType) -> list[ast.stmt]:
    """Return the body of the program's own function or module, or nothing for a library's or one without source."""
    if not is_own_file(code.co_filename):
        return []
    tree = tree_of(code.co_filename)
    if code.co_name == "<module>":
        return tree.body
    if code.co_name == "<lambda>":
        functions = (each for each in ast.walk(tree) if isinstance(each, ast.Lambda))
        on_line = (each for each in functions if each.lineno == code.co_firstlineno)
        return [ast.copy_location(ast.Return(each.body), each) for each in on_line]
    for node in (each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef) and each.name == code.co_name):
        if (node.decorator_list[0].lineno if node.decorator_list else node.lineno) == code.co_firstlineno:
            return node.body
    return []


def tree_of(file: str) -> ast.Module:
    """Return the syntax tree of a source file, which is empty if the file is missing."""
    return _parsed("".join(linecache.getlines(file)))


_parsed = cache(ast.parse)
