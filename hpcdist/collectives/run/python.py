"""Pure-Python executor of a rank's sends, receives and reductions, in order. It is the simplest executor to read.

`RecordingRunner` also timestamps each call, for timelines.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextvars import copy_context
from functools import partial
from itertools import pairwise
from time import perf_counter_ns

import numpy as np

from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.collectives.run.operations import Call
from hpcdist.kernels import reduce as kernels
from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.schedule.order import ExecutorAction
from hpcdist.schedule.program import Operation


class PythonRunner:
    """Executes a rank's sends, receives and reductions by looping over a list of prepared Python functions.

    Attributes:
        position: The index of the next call to complete.
    """

    name = "python"

    def __init__(self, calls: Sequence[Call]) -> None:
        self._calls = calls
        self._functions = [_function(call) for call in calls]
        self.position = 0
        context = copy_context()  # in this context sums overflow silently, as they do in MPI
        context.run(np.seterr, all="ignore")
        self._quietly = context.run

    @in_default_mode
    def run(self) -> None:
        """Execute the rank's remaining sends, receives and reductions, blocking until all have completed."""
        self._quietly(self._run_rest)

    @in_default_mode
    def attempt(self) -> bool:
        """Execute the rank's remaining operations until one would block. Return whether all have completed."""
        return self._quietly(self._try_rest)

    def _run_rest(self) -> None:
        for function in self._functions[self.position :]:
            function()
            self.position += 1
        self.position = 0

    def _try_rest(self) -> bool:
        while self.position < len(self._calls):
            call = self._calls[self.position]
            if call.act is not ExecutorAction.WAIT:
                self._functions[self.position]()
            elif call.request and not call.request.test():
                return False
            self.position += 1
        self.position = 0
        return True


class BoundCalls(Bound):
    """Base class of the executors that pass a list of calls to a runner."""

    _calls: list[Call]
    _runner: PythonRunner

    def _begin(self) -> None:
        """Do nothing: a runner rewinds itself."""

    def _attempt(self) -> bool:
        return self._runner.attempt()

    def _complete(self) -> None:
        self._runner.run()

    def _forget(self) -> None:
        self._calls, self._runner = [], PythonRunner(())

    def _position(self) -> int:
        return self._runner.position


def _function(call: Call) -> Callable[[], object]:
    """Return a blocking function that executes `call`."""
    if call.function:
        return call.function
    if call.request:
        return call.request.start if call.act is ExecutorAction.START else call.request.wait
    if not call.is_plain:
        return partial(kernels.combine_in_order, call.op, call.sources, call.targets, call.divisor)
    if call.op:
        return kernels.combination(call.op, *call.sources, *call.targets)
    return partial(kernels.copy, call.targets[0], call.sources[0])


class RecordingRunner(PythonRunner):
    """Executes a rank's operations once in Python and records a timestamp after each, to build a timeline."""

    def __init__(self, calls: Sequence[Call]) -> None:
        super().__init__(calls)
        self._times: list[int] = []

    def _run_rest(self) -> None:
        note, clock = self._times.append, perf_counter_ns
        note(clock())
        for function in self._functions[self.position :]:
            function()
            self.position += 1
            note(clock())

    def spans(self) -> Iterator[tuple[Operation, float, float]]:
        """Yield (operation, start, end) for each executed operation, in seconds since the execution began.

        The span of a message lasts from its start until this rank observes its completion.
        """
        started: dict[int, float] = {}
        for call, (before, after) in zip(self._calls, pairwise(self._times), strict=True):
            start, end = ((time - self._times[0]) / 1e9 for time in (before, after))
            if call.act is ExecutorAction.START:
                started[id(call.operation)] = start
            elif call.operation:
                yield call.operation, started.get(id(call.operation), start), end
