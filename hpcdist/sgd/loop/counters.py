"""Find the program's own counts around `run.enumerate`, which a resume in mid-epoch would start again."""

from __future__ import annotations

import ast
import itertools
from collections.abc import Mapping
from contextlib import suppress
from numbers import Integral
from types import CodeType
from typing import Any, NamedTuple

from hpcdist.sgd.loop.flow import object_of
from hpcdist.sgd.loop.syntax import Place, assigned_once

PURE = ("len", "min", "max", "int")  # the calls that an argument may repeat


class OwnCount(NamedTuple):
    """A call of `enumerate`, `islice`, or of `range` or `count` within a `zip`.

    Attributes:
        name: That of the function.
        arguments: Its numbers. They differ between launches if the script computes them from the position.
        variable: The target of the loop that gets the count, if there is one.
    """

    name: str
    arguments: list[int | None]
    variable: Place

    def limit(self, batches: int | None) -> int | None:
        """Return the number of batches after which it ends an epoch early, which has `batches` if that is known."""
        limit = None
        if self.name == "range":
            limit = len(range(*self.arguments))  # type: ignore[arg-type]
        elif self.name == "islice":
            limit = slice(*self.arguments).stop
        return limit if limit is None or batches is None or limit < batches else None

    def skips(self) -> bool:
        """Return whether it leaves out batches before its limit."""
        selection = slice(*self.arguments) if self.name == "islice" else slice(None)
        return bool(selection.start) or (selection.step or 1) > 1


def counts_of(loop: ast.For, code: CodeType, objects: Mapping[str, Any]) -> list[OwnCount]:
    """Return the counts between a `for` statement and `run.enumerate`, as far as their arguments are known."""
    search = _Search(code, objects, [])
    return search.counts if search.follow(loop.iter, loop.target) else []


class _Search(NamedTuple):
    """Collects the counts. A recursive closure would be a reference cycle that keeps the program's objects alive."""

    code: CodeType
    objects: Mapping[str, Any]
    counts: list[OwnCount]

    def follow(self, node: ast.expr | None, target: ast.expr | None) -> bool:
        """Return whether `node`, whose items go to `target`, draws from `run.enumerate`."""
        if isinstance(node, ast.Name):
            is_runs = type(self.objects.get(node.id)).__module__ == "hpcdist.sgd.loop.driver"
            return is_runs or self.follow(assigned_once(self.code, node.id), target)
        if not isinstance(node, ast.Call):
            return False
        if isinstance(node.func, ast.Attribute) and node.func.attr == "enumerate":
            return True
        function = object_of(node.func, self.code, self.objects)
        targets = dict(enumerate(getattr(target, "elts", ())))
        if function is zip:
            for index, each in enumerate(node.args):
                if isinstance(each, ast.Call):
                    counter = object_of(each.func, self.code, self.objects)
                    if counter is range or counter is itertools.count:
                        self._note(counter.__name__, each, 0, targets.get(index))
            return any(self.follow(each, targets.get(index)) for index, each in enumerate(node.args))
        if function is enumerate:
            self._note("enumerate", node, 1, targets.get(0))
            target = targets.get(1)
        elif function is itertools.islice:
            self._note("islice", node, 1, None)
        return bool(node.args) and self.follow(node.args[0], target)

    def _note(self, name: str, call: ast.Call, first: int, target: ast.expr | None) -> None:
        arguments = [*call.args[first:], *(each.value for each in call.keywords)]
        variable = (target.id,) if isinstance(target, ast.Name) else ()
        with suppress(Exception):
            self.counts.append(OwnCount(name, [_number(each, self.objects) for each in arguments], variable))


def _number(node: ast.expr, objects: Mapping[str, Any]) -> int | None:
    """Evaluate an argument again. Raise an exception if that could have an effect, or gives no integer."""
    calls = (ast.unparse(each.func) for each in ast.walk(node) if isinstance(each, ast.Call))
    if not all(name in PURE and name not in objects for name in calls):
        raise ValueError
    value = eval(compile(ast.Expression(node), "<argument>", "eval"), dict(objects))
    if not isinstance(value, Integral | None):
        raise TypeError
    return None if value is None else int(value)
