"""Follow a value that a resume would lose through the program's source, to see whether it can change a result.

The value matters if it reaches a part or a written model, or a branch that does more than log. The program's own
functions are entered, also those that a library calls back. Any other call passes its arguments on to its result,
unless its name is listed here.
Under a condition that depends on the value, a call that takes weights and returns nothing is taken to write them.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from numbers import Number
from types import CodeType
from typing import Any

from hpcdist.checkpoint.nested import is_tensor
from hpcdist.sgd.loop.layers import forward_functions, is_module
from hpcdist.sgd.loop.syntax import (
    LOOPS,
    Place,
    end_of_header,
    is_assigned,
    last_name,
    named_place,
    nodes_of,
    statements_of,
)
from hpcdist.util.user_code import nested_code

ACTIONS = {"step", "backward", "exit", "_exit", "quit", "finish"}
WRITERS = re.compile(r"save(z.*|_(?!im|fig).*)?|dumps?|export|to(file|bytes)|write_bytes|create_dataset|log_model")
LOG_WRITERS = re.compile(r"write(_text|lines|rows?)?|to_(csv|json)|plot|semilog[xy]|loglog")
TERMINALS = {"stdout", "stderr", "tqdm"}
READERS = re.compile(r"load(?!s$).*|read.*|from(file|_pretrained)|restore|File")
# A call that moves or deletes a file, as "module.name(number of arguments)".
MOVERS = re.compile(r"(os|posix|shutil|subprocess)\.(?!m.*dir|f).*|.*\.(unlink|\w+link_to)\(.*|.*\.re(name|place)\(1\)")
LOGGING = re.compile(
    r"print|(?<![a-z])(log|ax|fig)|info|debug|warn|bar|tqdm|progress|postfix|pl.?t|show|image|scalar|histogram|metric"
    r"|writerow|reduce|gather|report|track",
    re.IGNORECASE,
)
SCALARS = {"item", "float", "int", "len", "str", "format"}
ADDING = {"append", "appendleft", "extend", "insert", "add", "update", "setdefault"}
OVERWRITING = {"clear", "fill", "fill_", "zero_", "copy_", "set", "normal_", "uniform_", "seed", "manual_seed"}
OVERWRITING |= {"fit", "fit_transform"}  # of an estimator
OUTPUTS = {"copyto": 0, "Recv": 0, "Allreduce": 1, "Reduce": 1, "Allgather": 1, "Gather": 1, "Scatter": 1}  # positions
CONVERSIONS = re.compile("tolist|list|dict|items|numpy|cpu|detach|get|asarray|astype|reshape|ravel")
DUMPS = re.compile("savetxt|(safe_)?dump|to_csv|writerows?")  # they write logs, unless they get weights
SCORES = re.compile("best|top|acc|score|loss|err|metric|reward|ppl|perplex|auc|f1|iou|bleu", re.IGNORECASE)
EXTREMES = {"max", "min", "maximum", "minimum", "fmax", "fmin"}
FORMS = {"shape", "dtype", "ndim", "device"}
DEPTH = 5  # of calls, and of the keys below a variable
PASSES = 3  # over the body of a loop

Lost = set[Place]  # the places that depend on the lost value; within an expression's value, () is all of it


class _Reached(Exception):
    """The lost value matters."""


@dataclass
class _Scope:
    code: CodeType
    objects: Mapping[str, Any]  # the present values of its variables, where they are known
    lost: Lost = field(default_factory=set)
    returned: Lost = field(default_factory=set)
    tests: list[ast.expr] = field(default_factory=list)  # the enclosing conditions that depend on the lost value
    keys: set[str] = field(default_factory=set)  # targets of loops that are complete within a step
    members: set[str] = field(default_factory=set)  # targets of loops over a part
    derived: set[str] = field(default_factory=set)  # variables that the loop has computed from a part
    assigned_if: dict[frozenset[str], Lost] = field(default_factory=dict)  # by the terms of a condition
    may_have_returned: bool = False


@dataclass
class Flow:
    """One lost value.

    Attributes:
        frames: The variables of the program's running functions, from the innermost.
        is_saved: Returns whether an object belongs to a part.
        code: The function that has the value.
        line: The line of the loop that resumes.
        places: Where the value is.
        has_arrays: Whether it could be a model. Writing a list of numbers is logging.
        skips_loop: Whether the run has ended, so that only the code after the loop counts.
        reads: If `places` are variables that do not exist yet, this collects those that may be read while unassigned.
        companions: The names that a branch on the value assigns together with it.
        counting_loop: The `for` statement that assigns the value in each pass, if it is a count.
        is_like_weights: Whether it has the shape of a part's array, as an average does. Any file may then be a model.
        is_outer: Whether the loop is the outer one, so that the code below it reports the run's results.
        tiles: For an array, the views that cover it. Once all of them are overwritten, so is the array.
    """

    frames: Mapping[CodeType, Mapping[str, Any]]
    is_saved: Callable[[Any], bool]
    code: CodeType
    line: int
    places: Lost
    has_arrays: bool
    skips_loop: bool = False
    reads: set[str] | None = None
    companions: set[str] = field(default_factory=set)
    counting_loop: ast.For | None = None
    is_like_weights: bool = False
    is_outer: bool = False
    tiles: Mapping[Place, Lost] = field(default_factory=dict)

    def matters(self) -> bool:
        """Return whether the value can change a result. Without the source, it cannot be shown to."""
        try:
            for code in self.frames:
                self._has_begun = False
                self._extremes: Lost = set()  # the lost places that keep a best score, as `best = max(best, score)`
                self._calls = [code]
                self._block(statements_of(code), _Scope(code, self.frames[code]))
        except _Reached:
            return True
        return False

    def _block(self, statements: Iterable[ast.stmt], scope: _Scope) -> None:
        for node in statements:
            if not self._has_begun and scope.code is self.code and node.lineno <= self.line <= end_of_header(node):
                self._has_begun = True
                scope.lost |= self.places
                if not self.skips_loop:
                    self._statement(node, scope)
                    self._guard_extremes(node, scope)
            else:
                self._statement(node, scope)

    def _guard_extremes(self, loop: ast.stmt, scope: _Scope) -> None:
        """End the search if the code below the outer loop reads a best score of which the earlier epochs are lost."""
        extremes = {place for place in self._extremes if _below(scope.lost, place)} if self.is_outer else set()
        below = (each for each in nodes_of(scope.code) if getattr(each, "lineno", 0) > (loop.end_lineno or 0))
        if extremes and any(named_place(each) in extremes for each in below):
            raise _Reached

    def _statement(self, node: ast.stmt, scope: _Scope) -> None:
        match node:
            case ast.Assign(targets, value):
                lost = self._value(value, scope)
                for target in targets:
                    self._assign(target, lost, scope, value)
            case ast.AnnAssign(target, _, ast.expr() as value):
                self._assign(target, self._value(value, scope), scope, value)
            case ast.AugAssign(target, _, value):
                index = getattr(target, "slice", None)
                self._change(target, self._value(value, scope) | self._value(index, scope), scope)
            case ast.Expr(value):
                self._value(value, scope, is_statement=True)
            case ast.Return(value):
                scope.returned |= self._value(value, scope) | ({()} if scope.tests else set())
                scope.may_have_returned |= bool(scope.tests)
            case ast.Break() | ast.Continue() if scope.tests:
                raise _Reached
            case ast.Raise() if self.reads is not None:
                scope.lost = set()
            case ast.If(test, body, orelse):
                tests = [test] if self._value(test, scope) and not _tests_for_root(test) else []
                before = set(scope.lost)
                for names in map(_assigned_by, (body, orelse) if tests else ()):
                    own = names & {place[-1] for place in self.places}
                    self.companions |= names - own if own else set()
                terms = frozenset(ast.unparse(test).split(" and ")) if self.reads is not None else None
                scope.lost.difference_update(
                    *(each for key, each in scope.assigned_if.items() if key <= (terms or key))
                )
                self._branch(body, tests, scope)
                if terms:
                    scope.assigned_if[terms] = before - scope.lost
                before, scope.lost = scope.lost, before
                self._branch(orelse, tests, scope)
                scope.lost |= before
            case ast.For(target, items, body, orelse):
                lost = {()} if self._value(items, scope) else set()
                names = {each.id for each in ast.walk(target) if isinstance(each, ast.Name)}
                sources = [named_place(each) for each in ast.walk(items)]
                if not any(place[1:] and place[-1] in LOOPS for place in sources):
                    scope.keys |= names
                    scope.members |= names if any(self._is_in_part(place, scope) for place in sources) else set()
                    self._derive(target, items, scope)
                for _ in range(PASSES):
                    self._set(target, lost, scope)
                    scope.lost |= self.places if node is self.counting_loop else set()
                    self._branch(body, [items] if lost else [], scope)
                self._block(orelse, scope)
            case ast.While(test, body):
                for _ in range(PASSES):
                    self._branch(body, [test] if self._value(test, scope) else [], scope)
            case ast.With(items, body):
                for item in items:
                    self._set(item.optional_vars or ast.Constant(None), self._value(item.context_expr, scope), scope)
                self._block(body, scope)
            case ast.Try(body, _, orelse, finalbody):
                self._block([*body, *orelse, *finalbody], scope)
            case ast.Match(subject, cases):
                tests = [subject] if self._value(subject, scope) else []
                before = set(scope.lost)
                has_default = ast.unparse(cases[-1].pattern) == "_" and not cases[-1].guard
                after = set() if has_default else set(before)
                for case in cases:
                    scope.lost = set(before)
                    self._branch(case.body, tests, scope)
                    after |= scope.lost
                scope.lost = after

    def _branch(self, body: Sequence[ast.stmt], tests: list[ast.expr], scope: _Scope) -> None:
        outer = scope.tests
        scope.tests = outer + tests
        self._block(body, scope)
        if not scope.may_have_returned:  # otherwise the condition also decides on all that follows
            scope.tests = outer

    # --- assignments ---

    def _assign(self, target: ast.expr, lost: Lost, scope: _Scope, value: ast.expr) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            items = getattr(value, "elts", [])
            for index, each in enumerate(target.elts):
                item = items[index] if len(items) == len(target.elts) else value
                self._assign(each, _below(lost, (str(index),)), scope, item)
            return
        self._derive(target, value, scope)
        if lost and _is_extreme(target, value):
            self._extremes.add(named_place(target))
        holder = _object(named_place(target)[:1], scope)
        is_file = isinstance(target, ast.Subscript) and not isinstance(holder, dict | list)
        if is_file and self.is_like_weights and self._is_lost_array(value, scope) and _is_opened(target, scope):
            raise _Reached
        if scope.tests:
            if (is_file and self._has_weights(value, scope)) or any(
                _is_record(test, target, value) for test in scope.tests
            ):
                raise _Reached
            self.has_arrays |= not (lost or isinstance(value, ast.Constant))  # such as a copy of the best weights
            lost = {()}
        if isinstance(target, ast.Subscript) and not _covers(target.slice, scope):
            self._change(target.value, lost | self._value(target.slice, scope), scope)
            return
        if lost and not isinstance(target, ast.Name):
            self._guard(target, scope)
        self._set(target, lost, scope)

    def _set(self, target: ast.expr, lost: Lost, scope: _Scope) -> None:
        for each in getattr(target, "elts", ()):
            self._set(each, lost, scope)
        if place := named_place(target):
            covered = {whole for whole, views in self.tiles.items() if views & scope.lost == {place} and not lost}
            scope.lost = {each for each in scope.lost - covered if each[: len(place)] != place}
            scope.lost |= {(*place, *keys)[:DEPTH] for keys in lost}

    def _change(self, target: ast.expr, lost: Lost, scope: _Scope) -> None:
        if lost or scope.tests:
            self._guard(target, scope)
            self._set(target, {()}, scope)

    def _guard(self, target: ast.expr, scope: _Scope) -> None:
        """End the search if `target`, which gets the lost value, belongs to a part."""
        if self._is_in_part(named_place(target), scope):
            raise _Reached

    def _is_in_part(self, place: Place, scope: _Scope) -> bool:
        holders = (_object(place[:end], scope) for end in range(1, len(place) + 1))
        return "param_groups" in place or bool(scope.members & {*place[:1]}) or any(map(self.is_saved, holders))

    def _derive(self, target: ast.expr, value: ast.expr, scope: _Scope) -> None:
        if self._has_begun and self._has_weights(value, scope):
            scope.derived.update(*(named_place(each)[:1] for each in getattr(target, "elts", [target])))

    def _has_weights(self, node: ast.AST, scope: _Scope) -> bool:
        """Return whether an expression has a part or data from one, and is more than a number or a text."""
        if isinstance(node, ast.JoinedStr | ast.Compare) or (
            isinstance(node, ast.Call) and last_name(node.func) in SCALARS
        ):
            return False
        if place := named_place(node):
            is_from_part = place[0] in scope.derived or self._is_in_part(place, scope)
            return is_from_part and not _is_scalars(_object(place, scope))
        return any(self._has_weights(child, scope) for child in ast.iter_child_nodes(node))

    def _is_lost_array(self, node: ast.AST, scope: _Scope) -> bool:
        """Return whether an expression has the lost value as a whole, and not only a number such as its norm."""
        if isinstance(node, ast.Call):
            is_conversion = bool(CONVERSIONS.fullmatch(last_name(node.func)))
            return is_conversion and any(self._is_lost_array(each, scope) for each in ast.iter_child_nodes(node))
        if place := named_place(node):
            return bool(_below(scope.lost, place))
        return any(self._is_lost_array(each, scope) for each in ast.iter_child_nodes(node))

    # --- expressions ---

    def _value(self, node: ast.AST | None, scope: _Scope, is_statement: bool = False) -> Lost:
        match node:
            case None:
                return set()
            case ast.Lambda(arguments, body):
                own = {each.arg for each in ast.walk(arguments) if isinstance(each, ast.arg)}
                outer = {place for place in scope.lost if place[0] not in own and self.reads is None}
                lost = self._value(body, _Scope(scope.code, scope.objects, outer)) if outer else set()
                return {()} if lost else set()
            case ast.Attribute(_, name) if name in FORMS:
                return set()
            case ast.Call():
                return self._call(node, scope, is_statement)
            case ast.NamedExpr(target, value):
                self._assign(target, self._value(value, scope), scope, value)
                return self._value(target, scope)
            case ast.Name(name) if self.reads is not None:
                self.reads |= {name} if (name,) in scope.lost else set()
                return set()
            case ast.Name(name):
                return _below(scope.lost, (name,))
            case ast.Attribute(owner, key) | ast.Subscript(owner, ast.Constant(str(key))):
                return _below(self._value(owner, scope), (key,))
            case ast.Tuple(items):
                return {(str(index),) for index, item in enumerate(items) if self._value(item, scope)}
            case ast.Subscript(_, choice) | ast.IfExp(choice) if self._value(choice, scope):
                self.has_arrays |= self._has_weights(node, scope)
        parts = [self._value(child, scope) for child in ast.iter_child_nodes(node)]
        return {()} if any(parts) else set()

    def _call(self, node: ast.Call, scope: _Scope, is_statement: bool) -> Lost:
        owner = getattr(node.func, "value", None) if isinstance(node.func, ast.Attribute) else None
        name = last_name(node.func)
        callee = _object(named_place(node.func), scope)
        function: Any = callee if inspect.isroutine(callee) else inspect.getattr_static(type(callee), "__call__", None)
        with suppress(ValueError):
            function = inspect.unwrap(function)
        if self._can_enter(function):
            receiver = [owner] if owner and function.__code__.co_varnames[:1] == ("self",) else []
            return self._enter(function, receiver if inspect.isroutine(callee) else [node.func], node, scope)
        outputs = [each.value for each in node.keywords if each.arg == "out"]
        if name in OUTPUTS and "IN_PLACE" not in ast.unparse(node):
            outputs += node.args[OUTPUTS[name] :][:1]
        given = [*node.args, *(each.value for each in node.keywords)]
        inputs = [each for each in given if each not in outputs and self._value(each, scope)]
        source = owner if name in ("state_dict", "items", "values", "keys", "copy") else node.func
        if owner and node.args and name in ("get", "pop", "setdefault"):
            source = ast.Subscript(owner, node.args[0])
        is_own_lost = bool(self._value(source, scope))
        used = [owner if owner and name == "step" else node.func, *given]  # a scheduler's step calls its functions
        lost: Lost = {()} if inputs or is_own_lost or self._calls_back(used, scope) else set()
        if name in ACTIONS and (lost or scope.tests):
            raise _Reached
        if lost or scope.tests:
            self._guard_files(node, [*inputs, node.func] if is_own_lost else inputs, scope, is_statement)
        if owner and name in ADDING:
            self._derive(owner, ast.Tuple(given), scope)
        if owner and inspect.ismodule(_object(named_place(owner), scope)) and not name.endswith("seed"):
            if name.endswith("_") and lost:  # such as clip_grad_norm_
                raise _Reached
        elif owner and name in OVERWRITING:
            outputs.append(owner)
            lost = {()} if inputs else set()
        elif owner and (name in ADDING or (name.endswith("_") and not name.endswith("__"))):
            self._change(owner, {()} if inputs else set(), scope)
        elif owner and is_statement and (inputs or scope.tests):
            self._guard(owner, scope)
        if name == "shuffle" and node.args:
            self._change(node.args[0], lost, scope)
        for output in outputs:
            self._set(output, set(), scope)
            self._change(output, lost, scope)
        return lost

    def _can_enter(self, function: Any) -> bool:
        code = getattr(function, "__code__", None)
        if not code or self._is_lambda_in_loop(code):
            return False
        return bool(statements_of(code) and code not in self._calls and len(self._calls) < DEPTH)

    def _is_lambda_in_loop(self, code: CodeType) -> bool:
        """Return whether the loop creates a lambda anew, which then has the values of the place where it stands."""
        return code.co_name == "<lambda>" and code in self.code.co_consts and code.co_firstlineno > self.line

    def _calls_back(self, used: Iterable[ast.expr], scope: _Scope) -> bool:
        """Return whether a library may get the lost value from the program's functions within the `used` objects."""
        if not scope.lost or self.reads is not None:
            return False
        callbacks = {each for node in used for each in _callbacks(_object(named_place(node), scope))}
        call = ast.Call(ast.Constant(None), [], [])
        plain = replace(scope, tests=[])
        return any(self._enter(each, [], call, replace(plain)) for each in callbacks if self._can_enter(each))

    def _guard_files(self, node: ast.Call, inputs: list[ast.expr], scope: _Scope, is_statement: bool) -> None:
        """End the search if the lost value decides on a call that reads, moves or deletes a file, or writes a model."""
        name = last_name(node.func)
        place = named_place(node.func)
        module = getattr(_object(place, scope), "__module__", None) or ".".join(place[:-1])
        has_weights = self._has_weights(node, scope)
        if (inputs and READERS.fullmatch(name)) or (
            is_statement and MOVERS.match(f"{module}.{name}({len(node.args)})")
        ):
            raise _Reached
        is_writer = LOG_WRITERS.fullmatch(name) or (WRITERS.fullmatch(name) and name != "dumps")
        is_file = TERMINALS.isdisjoint(place)
        if self.skips_loop and inputs and is_writer and is_file:  # the finished run's log would be lost
            raise _Reached
        if self.is_like_weights and DUMPS.fullmatch(name) and any(self._is_lost_array(each, scope) for each in inputs):
            raise _Reached
        if WRITERS.fullmatch(name) and place[:1] not in [("json",), ("yaml",)]:
            names = [each for each in inputs if each in (node.func, *node.args) and not self._has_weights(each, scope)]
            is_name_lost = (names and has_weights) or any(isinstance(each, ast.JoinedStr) for each in inputs)
            is_log = not has_weights and any(map(named_place, inputs))
            if (inputs and self.has_arrays) or is_name_lost or (scope.tests and not is_log):
                raise _Reached
        elif name == "zip" or name in ADDING:  # as in max(zip(scores, models))
            self.has_arrays |= has_weights and (name == "zip" or bool(scope.tests))
        elif scope.tests and has_weights and is_statement and not LOGGING.search(ast.unparse(node.func)):
            raise _Reached

    def _enter(self, function: Any, receiver: Sequence[Any], node: ast.Call, scope: _Scope) -> Lost:
        """Follow a call of the program's own function, which shares its arguments and outer variables."""
        code = function.__code__
        arguments = dict(zip(code.co_varnames[: code.co_argcount], [*receiver, *node.args], strict=False))
        arguments |= {each.arg: each.value for each in node.keywords if each.arg}
        cells = {*code.co_freevars} if named_place(node.func) and self._value(node.func, scope) else set()
        cells = {name for name in cells if is_assigned(code, name)}  # the state of a closure that is itself lost
        generators = (each for each in nested_code(code) if each.co_name.endswith(("genexpr>", "comp>")))
        own = {*code.co_varnames, *code.co_cellvars, *cells}.union(*(each.co_varnames for each in generators))
        is_shared = function.__globals__.get("__name__") == scope.objects.get("__name__")
        shared = {place for place in scope.lost if is_shared and place[0] not in own}
        objects = {**function.__globals__, **{name: scope.objects.get(name) for name in code.co_freevars}}
        objects |= dict.fromkeys(own) | {name: _object(named_place(each), scope) for name, each in arguments.items()}
        is_lost_choice = not cells and named_place(node.func) in self.places & scope.lost and not receiver
        tests = [*scope.tests, node.func] if is_lost_choice else scope.tests  # another function might have been called
        inner = _Scope(code, self.frames.get(code, objects), set(shared), tests=tests)
        inner.lost |= {(name, *keys) for name, each in arguments.items() for keys in self._value(each, scope)}
        inner.lost |= {(name,) for name in cells}
        inner.derived |= {name for name, each in arguments.items() if self._has_weights(each, scope)}
        if not (inner.lost or inner.tests or code in self.frames or code is self.code):
            return set()
        self._calls.append(code)
        self._block(statements_of(code), inner)
        self._calls.pop()
        scope.lost = (scope.lost - shared) | {place for place in inner.lost if is_shared and place[0] not in own}
        for name, each in arguments.items():
            lost = _below(inner.lost, (name,))
            if not is_assigned(code, name) or isinstance(objects[name], list | dict):
                self._set(each, lost, scope)
        return inner.returned


def computed_from(
    is_state: Callable[[Any], bool], code: CodeType, lines: range, objects: Mapping[str, Any]
) -> set[Place]:
    """Return the places that these lines of a function compute from `run.step`, or from objects that are state."""
    computed: set[Place] = set()

    def reads(node: ast.AST, scope: _Scope, depth: int = DEPTH) -> bool:
        place = named_place(node)
        if place and place[-1] in FORMS:
            return False
        holders = [_object(place[:end], scope) for end in range(1, len(place) + 1)]
        is_step = place[1:] and place[-1] == "step" and is_run(holders[-2])
        if is_step or any(map(is_state, holders)) or (place and scope.code is code and _below(computed, place)):
            return True
        if place and depth and inspect.isfunction(function := holders[-1]):
            called = function.__code__
            outer = function.__globals__ | {name: scope.objects.get(name) for name in called.co_freevars}
            own = dict.fromkeys(called.co_varnames) | {"self": holders[-2] if place[1:] else None}
            return any(reads(each, _Scope(called, outer | own), depth - 1) for each in statements_of(called))
        children = [getattr(node, "slice", None)] if place else ast.iter_child_nodes(node)
        return any(reads(child, scope, depth) for child in children if child)

    scope = _Scope(code, objects)
    nodes = (node for node in nodes_of(code) if isinstance(node, ast.stmt))
    for node in sorted((node for node in nodes if node.lineno in lines), key=lambda node: node.lineno):
        match node:
            case ast.Assign(targets, value):
                pass
            case (
                ast.AugAssign(target, _, value) | ast.AnnAssign(target, _, ast.expr() as value) | ast.For(target, value)
            ):
                targets = [target]
            case ast.Expr(ast.Call(ast.Attribute(owner, name), arguments) as value):  # it may write in place
                targets = [owner, *(arguments[OUTPUTS[name] :][:1] if name in OUTPUTS else ())]
            case _:
                continue
        if reads(value, scope):
            places = (named_place(each) for target in targets for each in getattr(target, "elts", [target]))
            computed.update(place for place in places if place and not inspect.ismodule(_object(place[:1], scope)))
    return computed


def places_of(values: Mapping[str, Any], code: CodeType, objects: Mapping[str, Any]) -> set[Place]:
    """Return the places through which a function reaches `values`, those of a `Run`."""
    scope = _Scope(code, objects)
    named = {named_place(node) for node in nodes_of(code)}
    return {each for place in named for each in (place, (*place, "values")) if _object(each, scope) is values}


def is_run(value: Any) -> bool:
    """Return whether `value` is a `Run`, whose module imports this one."""
    return any(kind.__module__ == "hpcdist.sgd.loop.run" for kind in type(value).__mro__)


def _callbacks(value: Any) -> Iterator[Any]:
    """Yield the functions that a library runs for `value`: itself, the layers' `forward`, or those of a schedule."""
    if is_module(value):
        yield from forward_functions(value)
    elif isinstance(value, partial):
        yield from _callbacks(value.func)
    elif inspect.isfunction(value) or inspect.ismethod(value):
        yield inspect.unwrap(getattr(value, "__func__", value))
    elif isinstance(functions := inspect.getattr_static(value, "lr_lambdas", None), list):
        yield from (each for function in functions for each in _callbacks(function))


def _below(lost: Lost, place: Place) -> Lost:
    """Return the part of `lost` that concerns `place`, relative to that."""
    return {each[len(place) :] for each in lost if each[: len(place)] == place[: len(each)]}


def _assigned_by(body: Iterable[ast.stmt]) -> set[str]:
    targets = (target for node in body for target in getattr(node, "targets", ()))
    return {last_name(each) for target in targets for each in getattr(target, "elts", [target])}


def _is_scalars(value: Any, depth: int = DEPTH) -> bool:
    """Return whether `value` is a number or a text, or a container of only those."""
    if depth and isinstance(value, list | tuple | dict):
        items = value.values() if isinstance(value, dict) else value[:DEPTH]
        return bool(value) and all(_is_scalars(each, depth - 1) for each in items)
    return isinstance(value, Number | str) or (is_tensor(value) and value.numel() == 1)


def _object(place: Place, scope: _Scope) -> Any:
    """Return the present object at `place`, or None. This runs none of the program's code."""
    value = scope.objects.get(place[0]) if place else None
    for key in place[1:]:
        if isinstance(inspect.getattr_static(value, key, None), property):  # such as `run.values`
            key = f"_{key}"
        value = dict.get(value, key) if isinstance(value, dict) else inspect.getattr_static(value, key, None)
    return value


def object_of(node: ast.expr, code: CodeType, objects: Mapping[str, Any]) -> Any:
    """Return the present object or the builtin that an expression names, or None."""
    return _object(named_place(node), _Scope(code, {**vars(builtins), **objects}))


def _covers(index: ast.expr, scope: _Scope) -> bool:
    """Return whether an assignment with this index replaces all that `named_place` makes of its target."""
    if isinstance(index, ast.Constant):
        return isinstance(index.value, str) or index.value is ...
    names = {each.id for each in ast.walk(index) if isinstance(each, ast.Name)}
    return names <= scope.keys


def _is_record(test: ast.expr, target: ast.expr, value: ast.expr) -> bool:
    """Return whether an assignment under `test` keeps a best score, as in `if score > best: best = score`."""
    sides = ([each.left, *each.comparators] for each in ast.walk(test) if isinstance(each, ast.Compare))
    return any({ast.unparse(target), ast.unparse(value)} <= {*map(ast.unparse, each)} for each in sides)


def _is_opened(target: ast.expr, scope: _Scope) -> bool:
    """Return whether `target` is an entry of a variable that a `with` statement assigns, such as an HDF5 file."""
    items = (each.optional_vars for each in nodes_of(scope.code) if isinstance(each, ast.withitem))
    return named_place(target)[:1] in {named_place(each) for each in items if each}


def _is_extreme(target: ast.expr, value: ast.expr) -> bool:
    """Return whether an assignment keeps a best score, as in `best = max(best, score)`."""
    if not (isinstance(value, ast.Call) and last_name(value.func) in EXTREMES):
        return False
    is_score = bool(SCORES.search(ast.unparse(target)))  # the longest time of a step is only a part of the log
    return is_score and named_place(target) in filter(None, map(named_place, ast.walk(value)))


def _tests_for_root(test: ast.expr) -> bool:
    """Return whether a condition is the result of a gather, which is true on the root whatever was gathered."""
    value = test.value if isinstance(test, ast.NamedExpr) else test
    return isinstance(value, ast.Call) and last_name(value.func) == "gather"
