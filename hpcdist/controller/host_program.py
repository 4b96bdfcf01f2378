"""A host's part of a program: bound once, then run any number of times, one after the other.

What functions return is handed on as it is: to the functions after them, and to whoever keeps a result. Only what moves
between hosts has a fixed place in memory.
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

from hpcdist.controller.messages import Kind
from hpcdist.controller.trace import Kernel, Program
from hpcdist.executor.bound_graph import BoundGraph
from hpcdist.graph.graph import Compute, Move
from hpcdist.graph.lower import lower
from hpcdist.transport.keyed import KeyedTransport

KEPT = 1000  # calls of functions, for timelines


class Shard:
    """A host's part of an array, once it is there."""

    def __init__(self, array: NDArray | None = None) -> None:
        self.array = array


class Run(NamedTuple):
    """A run that waits on this host, or is under way: its number, and shards by the names of buffers."""

    number: int
    arguments: dict[str, Shard]
    results: list[tuple[str, Shard]]


class Turn(NamedTuple):
    """A part may call functions until it has called so many in all. They follow a slot of the island."""

    part: HostProgram
    until: int
    slot: int


class HostProgram:
    """One host's part.

    Args:
        number: Of the program.
        program: Of all hosts.
        placement: The rank of each device.
        transport: Of this rank.
        order: Whose turn it is, on this host; the first.
        tell: Lets the controller know something.

    Attributes:
        holds: Names of the buffers of which this host has a part.
        functions: The nodes of its functions, in the order in which it calls them.
        called: How many it has called, in all runs.
        runs: The first is under way, or is next.
        newest: The number of the last that was added.
        ends: Of the runs under way that have all their turns, the slots before the last ones.
        calls: Of the last functions: run, node, begin and end by `perf_counter`.
    """

    def __init__(
        self,
        number: int,
        program: Program,
        placement: Sequence[int],
        transport: KeyedTransport,
        order: deque[Turn],
        tell: Callable[[Kind, tuple[Any, ...]], None],
    ) -> None:
        self.number, self.program, graph = number, program, program.graph
        lowered = lower(graph, transport.rank, placement)
        self.functions = [op.node for op in lowered.operations if op.task]
        self.holds = {name for name, _ in lowered.arrays}
        self.called = self.allowed = self._before = 0
        self.runs: deque[Run] = deque()
        self.calls: deque[tuple[int, int, float, float]] = deque(maxlen=KEPT)
        self.newest = -1
        self.ends: deque[int] = deque()
        self._order, self._tell = order, tell
        self._seconds = 0.0  # that functions of this run took
        self._least = inf  # that those of any took, about, as the controller knows
        self._made: dict[str, NDArray] = {}  # what functions of this run returned, and its arguments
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

    # --- what it is told ---

    def add(self, run: Run) -> None:
        """Take in a run, which comes after the others."""
        self._before += len(self.functions) if self.newest >= 0 else 0
        self.newest = run.number
        self.runs.append(run)

    def allow(self, stop: int, slot: int) -> None:
        """Let the newest run go on as far as the node `stop`, in the slots of the island that follow `slot`."""
        allowed = self._before + bisect_left(self.functions, stop)
        if allowed > self.allowed:
            self._order.append(Turn(self, allowed, slot))
            self.allowed = allowed
        if stop == len(self.program.graph.nodes) and self.runs and self.runs[-1].number == self.newest:
            self.ends.append(slot)

    # --- what it does ---

    def go_on(self) -> bool:
        """Go on as far as possible without waiting; whether functions were called, or a run has ended."""
        before = self.called
        if self.bound.failed:
            return False  # a host is lost, and the controller will say what becomes of the program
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
        if self.functions and self._seconds < self._least / 2:  # whatever else the cores do only adds to it
            self._least = self._seconds
            self._tell(Kind.TOOK, (self.number, self._least / len(self.functions)))
        self._seconds = 0.0

    def _has_turn(self) -> bool:
        return bool(self._order) and self._order[0].part is self

    def _call(self, node: Compute, *memory: NDArray) -> None:
        """Call a function. One that fails leaves what was there, so that nobody waits; the controller hears of it."""
        made, kernel, began = self._made, node.function, perf_counter()
        assert isinstance(kernel, Kernel)
        reads = [made.get(buffer.name, array) for buffer, array in zip(node.reads, memory, strict=False)]
        fills = memory[len(reads) :]
        try:
            for buffer, result, fill in zip(node.fills, kernel.results(reads, fills), fills, strict=True):
                if buffer.name in self._moves:
                    fill[...] = result
                # A view may keep much more alive, or lie where the next message will be received.
                is_view = result.base is not None and all(result is not made.get(read.name) for read in node.reads)
                made[buffer.name] = result.copy() if is_view else result
                made[buffer.name].setflags(write=False)
            if not self.program.sized:
                self._tell(Kind.ROWS, (self.runs[0].number, [len(made[buffer.name]) for buffer in node.fills]))
        except Exception as error:
            self._tell(Kind.FAILED, (self.runs[0].number, node.number, _told(error)))
        for name in self._last_used[node.number]:
            made.pop(name, None)
        self.calls.append((self.runs[0].number, node.number, began, perf_counter()))
        self._seconds += self.calls[-1][-1] - began
        self.called += 1
        if self.called == self._order[0].until:
            self._order.popleft()


def _told(error: Exception) -> str:
    """An error with the stack below us."""
    trace = error.__traceback__
    while trace and trace.tb_next and Path(trace.tb_frame.f_code.co_filename).parent == Path(__file__).parent:
        trace = trace.tb_next
    return "".join(traceback.format_exception(type(error), error, trace))
