"""Find the MPI calls in running code, on whichever communicator, without standing between the code and mpi4py.

No stand-in sees a call on `MPI.COMM_WORLD`, and mpi4py's methods can be neither replaced nor traced. So this module
maps a frame's current instruction to its source, and evaluates the callee and the arguments that contain no call.
"""

from __future__ import annotations

import ast
import linecache
import re
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dis import get_instructions
from functools import cache
from types import CodeType, FrameType
from typing import Any

from mpi4py import MPI

from hpcdist.functions.places import is_users_file

MOST_EVENTS = 200_000  # instructions that are traced, so that a loop over the elements is not slowed for long
POLLS = re.compile(r"[Tt]est(any|all|some)?|[Ii]m?probe|Get_status")
IDLE_CALLS = ("sleep", "all", "any", "len")  # that a loop may make which only polls

Observer = Callable[[FrameType, str, list[Any]], object]


class _Tracing(threading.local):
    observers: tuple[Observer, ...] = ()


_TRACING = _Tracing()


@cache
def _calls_in(code: CodeType) -> dict[int, ast.Call]:
    """Return the syntax of each call in `code`, by the offset of its instruction."""
    tree = ast.parse("".join(linecache.getlines(code.co_filename)))
    by_end = {(node.end_lineno, node.end_col_offset): node for node in ast.walk(tree) if isinstance(node, ast.Call)}
    return {
        each.offset: call
        for each in get_instructions(code)
        if "CALL" in each.opname
        and each.positions
        and (call := by_end.get((each.positions.end_lineno, each.positions.end_col_offset)))
    }


def _call_at(frame: FrameType) -> ast.Call | None:
    with suppress(SyntaxError):  # the file has been edited since it was loaded
        return _calls_in(frame.f_code).get(frame.f_lasti)
    return None


def _value_of(node: ast.expr, frame: FrameType) -> Any:
    """Return the value of an expression such as `self.requests[0].Wait`, or None if that would need a call."""
    if not any(isinstance(part, ast.Call | ast.NamedExpr | ast.comprehension) for part in ast.walk(node)):
        with suppress(Exception):
            return eval(compile(ast.Expression(node), "", "eval"), frame.f_globals, frame.f_locals)
    return None


def _package_of(callee: object) -> str:
    return str(getattr(getattr(callee, "func", callee), "__module__", "")).partition(".")[0]  # `func` of a partial


def is_at_mpi_call(frame: FrameType) -> bool:
    """Return whether the current instruction of `frame` calls mpi4py. False if that cannot be determined."""
    node: ast.expr | None = _call_at(frame)
    while isinstance(node, ast.Call):
        if _package_of(_value_of(node.func, frame)) == "mpi4py":
            return True
        if not isinstance(node.func, ast.Attribute):
            break
        if node.func.attr.istitle() and any(hasattr(kind, node.func.attr) for kind in (MPI.Intracomm, MPI.Request)):
            return True
        node = node.func.value  # as in comm.irecv().wait()
    return False


@cache
def _polling_loops(file: str) -> list[range]:
    """Return the lines of each `while` loop in `file` that does nothing but poll MPI."""
    loops = []
    with suppress(SyntaxError):
        for loop in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            if isinstance(loop, ast.While):
                callees = [node.func for node in ast.walk(loop) if isinstance(node, ast.Call)]
                names = {ast.unparse(callee).rpartition(".")[2] for callee in callees}.difference(IDLE_CALLS)
                if names and all(map(POLLS.fullmatch, names)):
                    loops.append(range(loop.lineno, (loop.end_lineno or 0) + 1))
    return loops


def polling_loop_at(innermost: FrameType) -> tuple[int, range] | None:
    """Return the frame's identity and the loop's lines, if the user's innermost code is a loop that only polls MPI."""
    for frame, line in traceback.walk_stack(innermost):
        if is_users_file(file := frame.f_code.co_filename):
            return next(((id(frame), loop) for loop in _polling_loops(file) if line in loop), None)
    return None


def _report(call: ast.Call, frame: FrameType, observers: tuple[Observer, ...]) -> None:
    """Call the `observers` if `frame` is about to make a `call` of mpi4py or hpcdist."""
    callee = _value_of(call.func, frame)
    if _package_of(callee) in ("mpi4py", "hpcdist"):
        nodes = [*call.args, *(keyword.value for keyword in call.keywords)]
        operands = [getattr(callee, "__self__", None), *(_value_of(node, frame) for node in nodes)]
        for observe in observers:
            observe(frame, getattr(callee, "__name__", ""), operands)


@contextmanager
def before_mpi_calls(observe: Observer) -> Iterator[None]:
    """Trace the user's files in this thread, which is slow, and call `observe` before they call mpi4py or hpcdist.

    It gets the frame, the callee's name, and those of the callee's object and arguments that need no call to evaluate.
    """
    events = 0

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal events
        if not is_users_file(frame.f_code.co_filename):
            return None
        events += 1
        if events > MOST_EVENTS:
            sys.settrace(before)
        frame.f_trace_opcodes = True
        if event == "opcode" and (call := _call_at(frame)):
            _report(call, frame, observers)
        return trace

    before = sys.gettrace()
    outer = _TRACING.observers
    observers = _TRACING.observers = (*outer, observe)
    sys._getframe().f_trace_opcodes = True  # or else Python 3.12 reports no instructions
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)
        _TRACING.observers = outer
