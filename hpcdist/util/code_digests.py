"""Digests of the user's code that ignore its location, comments, docstrings and formatting. No code is executed."""

from __future__ import annotations

import ast
import os
import warnings
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import xxhash

from hpcdist.util.paths import GivenPath
from hpcdist.util.storage import is_file, patiently, resolved


def code_digest(name: str) -> str:
    """Return the digest of FILE.py:FUNCTION, and of the modules and packages next to that file that it imports.

    Raises:
        OSError: A file cannot be read.
    """
    file, _, function = name.rpartition(":")
    digest = xxhash.xxh64(os.fsencode(function))
    paths = [resolved(GivenPath(file))]
    for path in paths:  # grows while it is traversed
        source = patiently(path.read_bytes)
        try:
            with warnings.catch_warnings(action="ignore"):
                tree = ast.parse(source)
        except (SyntaxError, ValueError, RecursionError):  # running the file reports that, if it is ever imported
            digest.update(source)
            continue
        _remove_docstrings(tree)
        for node in ast.walk(tree):
            digest.update(_describe(node).encode())
            paths.extend(module for module in _imported_files(node, path, paths[0].parent) if module not in paths)
    return digest.hexdigest()


def _remove_docstrings(tree: ast.AST) -> None:
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node) is not None:
            del node.body[0]


def _describe(node: ast.AST) -> str:
    """Describe a node without its children. Empty fields are left out, because new Python versions add such fields."""
    words = [type(node).__name__]
    for field, value in ast.iter_fields(node):
        if value is not None and value != []:
            members = value if isinstance(value, list) else [value]
            words += [field, *("." if isinstance(member, ast.AST) else ascii(member) for member in members)]
    return " ".join(words) + "\n"


def _imported_files(node: ast.AST, file: Path, root: Path) -> Iterator[Path]:
    """Yield the files below `root` that `node`, a node of `file`, would run if it is an import."""
    if isinstance(node, ast.Import):
        modules = [alias.name for alias in node.names]
    elif isinstance(node, ast.ImportFrom):
        modules = [f"{node.module or ''}.{alias.name}".lstrip(".") for alias in node.names]
        if 0 < node.level <= len(file.parents):
            root = file.parents[node.level - 1]
    else:
        return
    for module in modules:
        if module.partition(".")[0] == "hpcdist":  # the user's file may be in a checkout
            continue
        place = root
        for part in module.split("."):
            place /= part
            with suppress(PermissionError):  # Python skips such a folder too
                yield from filter(is_file, (place / "__init__.py", place.with_suffix(".py")))
