"""Read from the program's source why it leaves its loop early: after a number of steps, or with an error."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from types import CodeType
from typing import Any

from hpcdist.sgd.loop.flow import is_run, object_of
from hpcdist.sgd.loop.notes import diagnostic
from hpcdist.sgd.loop.syntax import nodes_of


@diagnostic("the end of the loop", set)
def step_limits(code: CodeType, objects: Mapping[str, Any]) -> set[int]:
    """Return each `steps` of a function that has `if run.step == steps: break`, also with `>=` or a `return`."""
    branches = (node for node in nodes_of(code) if isinstance(node, ast.If))
    tests = (node.test for node in branches if isinstance(node.body[-1], ast.Break | ast.Return))
    return {limit for test in tests for limit in _compared_with_step(test, code, objects) if type(limit) is int}


def _compared_with_step(test: ast.expr, code: CodeType, objects: Mapping[str, Any]) -> Iterator[object]:
    for node in ast.walk(test):
        match node:
            case ast.Compare(ast.Attribute(owner, "step"), [ast.Eq() | ast.GtE()], [limit]):
                if is_run(object_of(owner, code, objects)):
                    yield limit.value if isinstance(limit, ast.Constant) else object_of(limit, code, objects)


def is_passing(error: BaseException) -> bool:
    """Return whether an exception is on its way through a `finally`, a `with` or a handler that raises it again."""
    if error.__traceback__ is None or (isinstance(error, SystemExit) and not error.code):
        return False
    frame = error.__traceback__.tb_frame  # the outermost that it has reached
    for node in nodes_of(frame.f_code):
        if isinstance(node, ast.ExceptHandler) and node.lineno <= frame.f_lineno <= (node.end_lineno or 0):
            return any(isinstance(each, ast.Raise) for each in ast.walk(node))
    return True
