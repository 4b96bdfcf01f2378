"""Executor for device memory: the host drives the messages, and copies and reductions run on device streams.

Operations execute in dataflow order. A message starts once events show that its dependencies are complete, so no data
is sent before the kernel that produces it has finished. A copy or reduction is enqueued as soon as the messages it
depends on are complete and the device work it depends on is enqueued; stream order and events handle the rest. The
executor never synchronizes the whole device.
"""

from __future__ import annotations

import heapq
import math
import os
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from hpcdist.collectives.executor.stream_order import DeviceRequest, device_work
from hpcdist.device.accelerator import Accelerator, Event, Stream, idle
from hpcdist.device.shared_streams import SharedStreams, shared_streams
from hpcdist.schedule.program import Operation, OpKind, Program
from hpcdist.transport import Request

if TYPE_CHECKING:
    from hpcdist.collectives.executor.calls import Call


class Key(NamedTuple):
    """The priority of a node. Among the nodes that are ready, the one with the lowest key starts first.

    Attributes:
        step: The schedule step.
        is_send: Whether the node is a send. Within a step, the receives are posted first.
        first_use: For GPU work, the index of the first operation that depends on it. For a message, its own index.
        number: The index of the operation, which breaks ties.
    """

    step: float
    is_send: bool = False
    first_use: int = 0
    number: int = 0


class _Node:
    """A message or a unit of GPU work in a collective's dependency graph. It starts once its dependencies are met.

    Attributes:
        key: The node's priority.
        lane: Queue identifier. Nodes in the same lane complete in the order in which they were started.
        tracked: Whether the host or another stream needs to observe this node's completion.
        on_start: Indices of the nodes that wait for this node to start.
        on_done: Indices of the nodes that wait for this node to complete.
        dependencies: Total number of dependencies.
        unmet: Number of dependencies still unmet in the current run.
        complete: Whether the node has completed, or has started and its completion is not tracked.
    """

    start: Callable[[], object]
    done: Callable[[], bool]

    def __init__(self, key: Key, lane: Hashable, tracked: bool) -> None:
        self.key = key
        self.lane = lane
        self.tracked = tracked
        # Indices avoid reference cycles, so device memory is freed with the plan without waiting for the collector.
        self.on_start: list[int] = []
        self.on_done: list[int] = []
        self.dependencies = 0
        self.unmet = 0
        self.complete = False


class _Polled(_Node):
    """A request that the host starts and polls: a message, a barrier, or a wait for the device."""

    def __init__(self, key: Key, lane: Hashable, request: Request) -> None:
        super().__init__(key, lane, tracked=True)
        self.start = request.start
        self.done = request.test


class _Work(_Node):
    """Device work that is enqueued on a stream, after waiting for its dependencies on other streams."""

    def __init__(self, key: Key, stream: Stream, submit: Callable[[], object]) -> None:
        super().__init__(key, id(stream), tracked=False)
        self.stream = stream
        self._submit = submit
        self.awaited_work: list[_Work] = []
        self._event: Event

    def start(self) -> None:
        for work in self.awaited_work:
            self.stream.follow(work._event)
        self._submit()
        if self.tracked:
            self._event = self.stream.record()

    def done(self) -> bool:
        return self._event.done()


def _stream_for(call: Call, operation: Operation, streams: SharedStreams) -> Stream:
    """Return the stream for GPU work. Each direction of copying has its own, so that copies and kernels overlap."""
    if operation.accesses_peers:
        return streams.peer
    if operation.kind is not OpKind.COPY:
        return streams.compute
    from_host, to_host = (isinstance(array, np.ndarray) for array in call.arrays)
    if from_host:
        return streams.from_host
    return streams.to_host if to_host else streams.compute


def _nodes_for(calls: Sequence[Call], operations: Sequence[Operation], streams: SharedStreams) -> Iterator[_Node]:
    """Yield a node for each call. Within a step, receives start before sends, and work in the order of its use."""
    first_use: dict[int, int] = {}
    for number, operation in enumerate(operations):
        for dependency in operation.after:
            first_use.setdefault(dependency, number)
    for number, (call, operation) in enumerate(zip(calls, operations, strict=True)):
        if call.request:
            key = Key(operation.step, is_send=operation.kind is OpKind.SEND, first_use=number, number=number)
            lane = operation.kind, operation.peer
            yield _Polled(key, lane, call.request)
        else:
            key = Key(operation.step, first_use=first_use.get(number, len(operations)), number=number)
            stream = _stream_for(call, operation, streams)
            submit = call.function or device_work(stream, call)
            yield _Work(key, stream, submit)


_PREPARED: set[tuple[str, str, np.dtype, bool]] = set()  # the device identity and the other arguments of `prepare`


def prepare(accelerator: Accelerator, op: str, dtype: np.dtype, many: bool = False) -> None:
    """Launch the GPU kernels for `op` and `dtype` once, so that they compile, or fail, before the first collective.

    `many` adds the kernel that reduces more than two arrays.
    """
    if (accelerator.identity, op, dtype, many) in _PREPARED:
        return
    first = idle(accelerator, 1, dtype)
    second = idle(accelerator, 1, dtype)
    stream = shared_streams(accelerator).compute
    stream.combine(op, [first], [first, second])
    if many:
        stream.combine(op, [first, second], [first, second])
    if op == "avg":
        stream.average(first, first, 2)
    stream.record().wait()
    _PREPARED.add((accelerator.identity, op, dtype, many))


class DeviceRunner:
    """Executes a rank's sends, receives and reductions on GPU buffers, each as soon as its dependencies allow.

    The collective starts after the work already enqueued on the caller's current stream. When the collective completes,
    all its GPU work has finished.

    Node 0 of the dependency graph waits for the caller's stream, node `i + 1` is operation `i` of the program, and the
    last node waits for all the others.
    """

    name = "gpu_streams"

    def __init__(
        self, accelerator: Accelerator, program: Program, calls: Sequence[Call], poll: Callable[[], object] = tuple
    ) -> None:
        """Build the dependency graph of the rank's operations.

        Args:
            accelerator: Device that holds the buffers.
            program: Program that the calls implement.
            calls: A call whose request is an `InputReady`, followed by one call per operation. An operation that
                accesses other ranks' memory has a `function`, which enqueues it on the shared stream `peer`.
            poll: `run` calls it between polls, to drive MPI progress. The default does nothing.
        """
        input_ready, *operation_calls = calls
        assert input_ready.request
        self._between_polls = poll
        self._nodes: list[_Node] = [_Polled(Key(step=-1), "input", input_ready.request)]
        self._nodes += _nodes_for(operation_calls, program.operations, shared_streams(accelerator))
        self._add_dependencies(program)
        self._add_end_node()
        self._in_flight: dict[Hashable, deque[_Node]] = {node.lane: deque() for node in self._nodes}
        self._roots = sorted((node.key, node) for node in self._nodes if not node.dependencies)
        self._reset()

    def _add_dependencies(self, program: Program) -> None:
        """Add the dependencies between the operations of `program` to the dependency graph.

        Messages with the same peer and direction also start in program order, because MPI matches them in that order.
        """
        last_in_lane: dict[Hashable, _Node] = {}
        for number, operation in enumerate(program.operations, 1):
            node = self._nodes[number]
            for dependency in _dependencies(operation, program):
                self._add_edge(self._nodes[dependency], number)
            if isinstance(node, _Polled):
                if previous := last_in_lane.get(node.lane):
                    previous.on_start.append(number)
                    node.dependencies += 1
                last_in_lane[node.lane] = node

    def _add_edge(self, dependency: _Node, number: int) -> None:
        """Make node `number` wait for `dependency`.

        If both are GPU work, `dependency` only needs to have been enqueued: stream order, or an event between two
        streams, does the rest. Otherwise the host must see it complete.
        """
        node = self._nodes[number]
        node.dependencies += 1
        if isinstance(node, _Work) and isinstance(dependency, _Work):
            dependency.on_start.append(number)
            if dependency.stream is not node.stream:
                dependency.tracked = True
                node.awaited_work.append(dependency)
        else:
            dependency.on_done.append(number)
            dependency.tracked = True

    def _add_end_node(self) -> None:
        """Add the node that completes last. It needs one event on each stream with work that nothing waits for."""
        work = [node for node in self._nodes if isinstance(node, _Work)]
        streams = {node.lane: node.stream for node in work if not (node.on_start or node.on_done)}
        end = _Polled(Key(step=math.inf), "end", DeviceRequest(*streams.values()))
        end.dependencies = len(self._nodes)
        end_number = len(self._nodes)
        for node in self._nodes:
            if node.tracked:
                node.on_done.append(end_number)
            else:
                node.on_start.append(end_number)
        self._nodes.append(end)

    @property
    def position(self) -> int:
        """Index of the rank's first operation that has not completed."""
        return next((number for number, node in enumerate(self._nodes) if not node.complete), 0)

    def run(self) -> None:
        """Poll until the collective is complete, yielding the CPU between polls."""
        while not self.attempt():
            self._between_polls()
            os.sched_yield()

    def attempt(self) -> bool:
        """Make as much progress as possible without blocking. Return whether the collective is complete."""
        self._start_ready()
        while self._poll():
            self._start_ready()
        if not self._nodes[-1].complete:
            return False
        self._reset()
        return True

    def _reset(self) -> None:
        for node in self._nodes:
            node.unmet = node.dependencies
            node.complete = False
        self._ready = self._roots.copy()  # a sorted list is a heap

    def _start_ready(self) -> None:
        """Start all operations whose dependencies are met, including those that become ready as a result."""
        while self._ready:
            _, node = heapq.heappop(self._ready)
            node.start()
            if node.tracked:
                self._in_flight[node.lane].append(node)
            else:
                node.complete = True
            if node.on_start:
                self._release(node.on_start)

    def _poll(self) -> bool:
        """Poll the oldest pending operations of each stream and message queue. Return whether any completed."""
        any_completed = False
        for queue in self._in_flight.values():
            while queue and queue[0].done():
                node = queue.popleft()
                node.complete = True
                any_completed = True
                self._release(node.on_done)
        return any_completed

    def _release(self, waiting: Iterable[int]) -> None:
        """Count one dependency of each `waiting` node as met, and queue the nodes that have none left."""
        for number in waiting:
            node = self._nodes[number]
            node.unmet -= 1
            if not node.unmet:
                heapq.heappush(self._ready, (node.key, node))


def _dependencies(operation: Operation, program: Program) -> Iterator[int]:
    """Yield the indices of the dependency-graph nodes that `operation` must wait for.

    Graph node 0 waits for the caller's stream, so it must precede every access to the caller's buffer. It is omitted if
    the operation follows other GPU work, or is a receive into the scratch buffer.
    """
    for number in operation.after:
        yield number + 1
    follows_gpu_work = any(not program.operations[number].kind.waits for number in operation.after)
    receives_into_scratch = operation.kind is OpKind.RECV and operation.start >= program.inbox_start
    if not (follows_gpu_work or receives_into_scratch):
        yield 0
