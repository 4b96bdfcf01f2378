"""One host's portion of a program: lowered and bound once, then executed any number of times in sequence.

Function results are passed by reference to later functions and to result shards. Only arrays that are transferred
between hosts use preallocated buffers.
"""

from __future__ import annotations

import traceback
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.compat.deprecation import Renamed
from hpcdist.controller.messages import MessageKind
from hpcdist.controller.trace import Kernel, Program
from hpcdist.executor.bound_graph import BoundGraph
from hpcdist.graph.graph import Compute, Move
from hpcdist.graph.lower import lower
from hpcdist.transport.keyed import KeyedTransport

KEPT = 1000  # number of recent function calls that each program keeps for timelines


class Shard:
    """A host's shard of an array. `array` is None until the data has been computed or received."""

    def __init__(self, array: NDArray | None = None) -> None:
        self.array = array


class HostRun(NamedTuple):
    """One queued or active execution of a program on this host: its number, and its input and output shards by name."""

    number: int
    arguments: dict[str, Shard]
    results: list[tuple[str, Shard]]


class Turn(NamedTuple):
    """Permission from the controller for a program (`part`) to call functions on this host.

    It lasts until the program's total call count reaches `until`. `slot` is the position of its first call in the
    scheduler's execution order.
    """

    part: HostProgram
    until: int
    slot: int


class HostProgram:
    """The portion of a traced program that one host executes, with its queue of pending executions (runs).

    Args:
        number: Program number assigned by the controller.
        program: The whole traced program, for all hosts.
        placement: Rank of each virtual device.
        transport: This rank's transport for array transfers.
        order: The host's queue of turns, shared by all its programs. Only the program at the head may execute.
        tell: Callback that sends a message to the controller.

    Attributes:
        holds: Names of the buffers of which this host stores a shard.
        functions: Graph nodes of this host's functions, in call order.
        called: Number of function calls made so far, over all runs.
        runs: Pending runs. The first one is executing or is next.
        newest: Number of the most recently added run.
        ends: For each pending run that has all its turns, the slot at which its last turn starts.
        calls: Recent function calls as (run, node, start, end), timed with `perf_counter`.
    """

    def __init__(
        self,
        number: int,
        program: Program,
        placement: Sequence[int],
        transport: KeyedTransport,
        order: deque[Turn],
        tell: Callable[[MessageKind, tuple[Any, ...]], None],
    ) -> None:
        self.number, self.program, graph = number, program, program.graph
        lowered = lower(graph, transport.rank, placement)
        self.functions = [op.node for op in lowered.operations if op.task]
        self.holds = {name for name, _ in lowered.arrays}
        self.called = self.allowed = self._before = 0
        self.runs: deque[HostRun] = deque()
        self.calls: deque[tuple[int, int, float, float]] = deque(maxlen=KEPT)
        self.newest = -1
        self.ends: deque[int] = deque()
        self._order, self._report = order, tell
        self._seconds = 0.0  # total function time of the current run
        self._least = inf  # total function time of a run, as last reported to the controller
        self._made: dict[str, NDArray] = {}  # the current run's arguments and function results
        self._moves = {buffer.name for node in graph.nodes if isinstance(node, Move) for buffer in node.reads}
        calls = {
            node.number: node for node in graph.nodes if isinstance(node, Compute) and node.number in self.functions
        }
        last = {buffer.name: number for number, node in calls.items() for buffer in (*node.reads, *node.fills)}
        self._last_used: dict[int, list[str]] = {number: [] for number in calls}
        for name in last.keys() - graph.kept:
            self._last_used[last[name]].append(name)
        operations = tuple(
            replace(op, task=op.task._replace(function=partial(self._call, calls[op.node]))) if op.task else op
            for op in lowered.operations
        )
        self.bound = BoundGraph(replace(lowered, operations=operations), transport, tag=number + 1, turn=self._has_turn)
        self._memory = {name: array for (name, _), array in self.bound.arrays.items()}

    # --- commands from the controller ---

    def add(self, run: HostRun) -> None:
        """Queue one more execution of this program on this host."""
        self._before += len(self.functions) if self.newest >= 0 else 0
        self.newest = run.number
        self.runs.append(run)

    def allow(self, stop: int, slot: int) -> None:
        """Permit the most recently queued execution to call the functions whose graph node numbers are below `stop`.

        `slot` is the position of the first of these calls in the scheduler's execution order.
        """
        allowed = self._before + bisect_left(self.functions, stop)
        if allowed > self.allowed:
            self._order.append(Turn(self, allowed, slot))
            self.allowed = allowed
        if stop == len(self.program.graph.nodes) and self.runs and self.runs[-1].number == self.newest:
            self.ends.append(slot)

    # --- execution ---

    def advance(self) -> bool:
        """Advance the program's current execution without blocking. Return whether it called a function or finished."""
        before = self.called
        if self.bound.failed:
            return False  # a peer failed; wait for the controller to discard the program
        if self.bound.running:
            self.bound.test()
        elif all(shard.array is not None for shard in self.runs[0].arguments.values()):
            self._begin()
        else:
            return False
        if self.bound.running:
            return self.called > before
        self._end()
        return True

    go_on = Renamed("advance")

    def _begin(self) -> None:
        for name, shard in self.runs[0].arguments.items():
            assert shard.array is not None
            self._made[name] = shard.array
            if name in self._moves:
                np.copyto(self._memory[name], shard.array)
        self.bound.start()

    def _end(self) -> None:
        if self.ends:
            self.ends.popleft()
        for name, shard in self.runs.popleft().results:
            made = self._made.get(name)
            shard.array = self._memory[name].copy() if made is None else made
        self._made.clear()
        if self.functions and self._seconds < self._least / 2:  # track the minimum: other load only adds time
            self._least = self._seconds
            self._report(MessageKind.TOOK, (self.number, self._least / len(self.functions)))
        self._seconds = 0.0

    def _has_turn(self) -> bool:
        return bool(self._order) and self._order[0].part is self

    def _call(self, node: Compute, *memory: NDArray) -> None:
        """Call the user's function of a graph node on this host's shards, and store its results.

        If the function raises, the exception is reported to the controller. Execution then continues with stale
        buffers, so that other hosts do not hang waiting for this one's data.
        """
        made, kernel, began = self._made, node.function, perf_counter()
        assert isinstance(kernel, Kernel)
        reads = [made.get(buffer.name, array) for buffer, array in zip(node.reads, memory, strict=False)]
        fills = memory[len(reads) :]
        try:
            for buffer, result, fill in zip(node.fills, kernel.results(reads, fills), fills, strict=True):
                if buffer.name in self._moves:
                    fill[...] = result
                # Copy views: they can keep a much larger array alive or alias a receive buffer.
                is_view = result.base is not None and all(result is not made.get(read.name) for read in node.reads)
                made[buffer.name] = result.copy() if is_view else result
                made[buffer.name].setflags(write=False)
            if not self.program.sized:
                self._report(MessageKind.ROWS, (self.runs[0].number, [len(made[buffer.name]) for buffer in node.fills]))
        except Exception as error:
            self._report(MessageKind.FAILED, (self.runs[0].number, node.number, _format_error(error)))
        for name in self._last_used[node.number]:
            made.pop(name, None)
        self.calls.append((self.runs[0].number, node.number, began, perf_counter()))
        self._seconds += self.calls[-1][-1] - began
        self.called += 1
        if self.called == self._order[0].until:
            self._order.popleft()


def _format_error(error: Exception) -> str:
    """Format an exception with its traceback, omitting the leading frames inside the controller package."""
    trace = error.__traceback__
    while trace and trace.tb_next and Path(trace.tb_frame.f_code.co_filename).parent == Path(__file__).parent:
        trace = trace.tb_next
    return "".join(traceback.format_exception(type(error), error, trace))
