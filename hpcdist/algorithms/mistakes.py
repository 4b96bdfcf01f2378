"""Report a mistake in a user's algorithm as one `ScheduleError` that names the user's file and line.

Steps generate their transfers on demand, so the user's code can fail long after the algorithm's function has returned.
`guarded` therefore wraps every step.
"""

from __future__ import annotations

import inspect
import sysconfig
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import zip_longest
from numbers import Integral
from typing import Any

import numpy as np

from hpcdist.errors import ScheduleError
from hpcdist.schedule.ir import ALLREDUCE, Contract, Rows, Schedule, Step, StoredRows, all_columns
from hpcdist.schedule.verify import StepError, check_rank_views, verify
from hpcdist.util.paths import PACKAGE
from hpcdist.util.text_files import printable_lines

_LIBRARIES = (f"{PACKAGE}/", "<frozen ", *(f"{sysconfig.get_path(key)}/" for key in ("stdlib", "purelib", "platlib")))


@dataclass(frozen=True)
class CodePlace:
    """A place in the code of a user's algorithm.

    Attributes:
        subject: The algorithm and the number of ranks, with which a message begins.
        file: The user's file, or "" if it is unknown.
        line: The line in that file.
    """

    subject: str
    file: str = ""
    line: int = 0

    def at(self, function: Any) -> CodePlace:
        """Return the place where the user defined `function`, or this place if the user did not."""
        if isinstance(function, StoredRows):
            return self._moved(function.file, function.line)
        if isinstance(function, _GuardedRows):
            return self._moved(function.source.file, function.source.line)
        function = inspect.unwrap(function.func if isinstance(function, partial) else function)
        code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
        return self._moved(code.co_filename, code.co_firstlineno) if code else self

    def _moved(self, file: str, line: int) -> CodePlace:
        return CodePlace(self.subject, file, line) if file and not file.startswith(f"{PACKAGE}/") else self

    @property
    def prefix(self) -> str:
        """The file and line as the start of a message, or "" if they are unknown."""
        return f"{self.file}, line {self.line}: " if self.file else ""

    def error(self, what: str) -> ScheduleError:
        """Return the one-line error for the mistake `what` at this place."""
        return ScheduleError(f"{self.subject}: {self.prefix}{' '.join(what.split())}")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Turn an exception of the user's code into a `ScheduleError` with the user's innermost line."""
        try:
            yield
        except (Exception, SystemExit) as error:
            place = self
            for frame, line in traceback.walk_tb(error.__traceback__):
                file = frame.f_code.co_filename
                if file == self.file or not file.startswith(_LIBRARIES):
                    place = CodePlace(self.subject, file, line)
            raise place.error(f"{type(error).__name__}: {error}".removesuffix(": ")) from error


@dataclass(frozen=True)
class _GuardedRows:
    """The `make` of step `number` of a user's schedule, which checks what the user's `make` does."""

    make: Callable[[int | None], Any]
    number: int
    source: CodePlace

    def __call__(self, rank: int | None) -> Rows:
        with self.source.running():
            rows = self.make(rank)
        if not isinstance(rows, Rows):
            raise self.source.error(f"step {self.number} must consist of Rows, from Rows.of(...), got {_brief(rows)}")
        for column, kind in zip_longest(all_columns(rows), "iiiii", fillvalue="b"):  # the flags follow the numbers
            if not (isinstance(column, np.ndarray) and column.dtype.kind == kind and column.ndim == 1):
                raise self.source.error(
                    f"the Rows of step {self.number} must come from Rows.of(...) with scalars or one-dimensional "
                    f"arrays, got {_brief(column)}"
                )
            if len(column) != len(rows):
                raise self.source.error(f"the columns of the Rows of step {self.number} must have equal lengths")
        return rows


def _brief(value: Any) -> str:
    if isinstance(value, np.ndarray):
        return f"an array {value.dtype}{list(value.shape)}"
    return repr(value) if value is None or isinstance(value, int | float) else f"a value of type {type(value).__name__}"


def guarded(schedule: Any, size: int, source: CodePlace) -> Schedule:
    """Check that a user's `schedule` declares an all-reduce on `size` ranks, and return it with guarded steps.

    No transfers are generated here. A step of the result raises `ScheduleError` if the user's step fails.

    Raises:
        ScheduleError: If `schedule` or one of its fields has the wrong type or value.
    """
    if not isinstance(schedule, Schedule):
        raise source.error(f"the function must return a Schedule, got {_brief(schedule)}")
    for name in ("size", "chunks"):
        if not isinstance(value := getattr(schedule, name), Integral) or value < 1:
            raise source.error(f"the schedule's {name} must be an integer of at least 1, got {_brief(value)}")
    if schedule.size != size:
        raise source.error(f"the schedule is for {schedule.size} ranks, but {size} were requested")
    if not isinstance(schedule.contract, Contract):
        raise source.error(f"the schedule's contract must be a Contract, got {_brief(schedule.contract)}")
    if schedule.contract != ALLREDUCE:
        raise source.error(f"the result must be an all-reduce schedule, got {schedule.contract.kind}")
    if schedule.input_chunks:
        raise source.error(f"an all-reduce works in place, so input_chunks must be 0, got {schedule.input_chunks}")
    if not isinstance(schedule.steps, Sequence):
        raise source.error(f"the schedule's steps must be a list of Step, got {_brief(schedule.steps)}")
    with source.running():
        given = list(schedule.steps)
    steps = [_guarded_step(step, number, source) for number, step in enumerate(given)]
    return replace(schedule, size=size, chunks=int(schedule.chunks), steps=steps)


def _guarded_step(step: Any, number: int, source: CodePlace) -> Step:
    if not isinstance(step, Step):
        raise source.error(f"step {number} must be a Step, such as Step.of(rows), got {_brief(step)}")
    if not callable(step.make):
        raise source.error(f"step {number} must be Step.of(rows) or Step(function), got Step({_brief(step.make)})")
    source = source.at(step.make)
    try:
        hash(step.pattern)
    except TypeError:
        raise source.error(f"the pattern of step {number} must be hashable, got {_brief(step.pattern)}") from None
    return replace(step, make=_GuardedRows(step.make, number, source))


def verify_guarded(schedule: Schedule, source: CodePlace) -> None:
    """Verify a result of `guarded`, including the transfers that its steps generate for single ranks.

    Raises:
        ScheduleError: If the schedule is wrong. The message names the line that made the faulty step.
    """
    is_stored = [isinstance(getattr(step.make, "make", None), StoredRows) for step in schedule.steps]
    try:
        verify(schedule)
        check_rank_views(schedule, [number for number, stored in enumerate(is_stored) if not stored])
    except MemoryError as error:
        raise source.error(f"there is too little memory to verify {schedule.chunks} chunks") from error
    except StepError as error:
        place = source.at(schedule.steps[error.step].make) if schedule.steps else source
        reason, *listing = str(error).split("\n")
        raise StepError(printable_lines(f"{place.prefix}{reason}", *listing), error.step) from None
