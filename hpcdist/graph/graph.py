"""A distributed computation graph, whose nodes call functions on devices or redistribute arrays between them.

Devices are integers that are mapped to ranks when the graph is lowered. Nodes run in a topological order of the data
dependencies and the explicit ordering constraints. All ranks use the same order, which rules out deadlock.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from hpcdist.errors import GraphError
from hpcdist.graph.transition import transition
from hpcdist.schedule.layout import Layout


class Form(NamedTuple):
    """The description of a distributed array: how its first axis is distributed, its other axes, and its dtype.

    Attributes:
        layout: The rows that each device holds.
        row: The shape of one row, that is, of the array without its first axis.
        dtype: The element type.
    """

    layout: Layout
    row: tuple[int, ...] = ()
    dtype: Any = np.float32

    @property
    def row_elements(self) -> int:
        """Number of elements per index of the array's first axis."""
        return math.prod(self.row)

    def __str__(self) -> str:
        return f"{np.dtype(self.dtype)}{list(self.row) if self.row else ''} {self.layout}"


class Buffer(NamedTuple):
    """A handle to a logical array of a graph, which may be distributed over many devices.

    Attributes:
        name: A name that is unique among the graph's buffers.
        form: The layout, row shape and dtype.
        maker: The index of the node that produces the buffer; -1 for a graph input.
    """

    name: str
    form: Form
    maker: int


@dataclass(frozen=True)
class Node:
    """An operation of a graph that one or more devices execute together.

    Attributes:
        number: The index of the node, in insertion order.
        name: A name that is unique among the graph's nodes.
        devices: The participating devices.
        reads: The input buffers.
        fills: The output buffers.
    """

    number: int
    name: str
    devices: tuple[int, ...]
    reads: tuple[Buffer, ...]
    fills: tuple[Buffer, ...]


@dataclass(frozen=True)
class Compute(Node):
    """A graph node that calls `function` on each device, with that device's rows of the inputs and then the outputs.

    `seconds` is the duration of one call in simulations.
    """

    function: Callable[..., object]
    seconds: float

    def __str__(self) -> str:
        return getattr(self.function, "__qualname__", type(self.function).__name__)


@dataclass(frozen=True)
class Move(Node):
    """A graph node that redistributes an array over the devices, for example by all-gather or resharding.

    If `counted` is true, rows have variable lengths. `reads` then ends with the buffers that hold those lengths.
    """

    algorithm: str
    counted: bool

    def __str__(self) -> str:
        return self.algorithm + " counted" * self.counted


class Graph:
    """A distributed computation: a graph whose nodes call functions on devices or redistribute arrays between them.

    Build the graph with `input`, `compute`, `move` and `keep`. Then bind it to a communicator with
    `hpcdist.plan_graph`, or lower it to per-rank programs with `hpcdist.graph.lower.lower`.

    `input` takes a `Form`, which adds a row shape and a dtype to a layout: `Form(Layout.sharded(64, [0, 1]), (128,))`
    is a 64 x 128 float32 array on two devices. A function's output is complete before any of it is sent. The only
    reduction is a sum, and a move cannot produce `Layout.summands`.

    Layouts partition only the first axis, and shapes are fixed when the graph is built. There is no automatic
    differentiation, so write the backward pass as nodes.

    To predict the time and the critical path, pass each rank's lowered program and a cost model to
    `hpcdist.simulate.virtual_time.simulate`. A plan's `record` returns measured events in the same format. Render
    either with `hpcdist.simulate.draw_timeline.draw` or `hpcdist.simulate.timeline.write_chrome_trace`.

    Args:
        name: The name of the graph, used in messages.
    """

    def __init__(self, name: str = "graph") -> None:
        self.name = name
        self.nodes: list[Node] = []
        self.buffers: dict[str, Buffer] = {}
        self.kept: set[str] = set()
        self._by_name: dict[str, Node] = {}
        self.earlier: dict[int, set[int]] = defaultdict(set)  # node -> its explicit predecessors
        self._orders: dict[int, tuple[str, ...]] = {}  # device -> the order of its compute nodes

    # --- construction ---

    def input(self, name: str, form: Form) -> Buffer:
        """Declare an input array, which the caller fills before running the graph. The graph does not modify it.

        Args:
            name: A unique buffer name.
            form: The layout, row shape and dtype.

        Returns:
            The new buffer.

        Raises:
            GraphError: If the name is already in use, or the dtype holds Python objects.
        """
        return self._buffer(name, form, -1)

    def compute(
        self,
        name: str,
        function: Callable[..., object],
        reads: Sequence[Buffer],
        *forms: Form,
        seconds: float = 0.0,
    ) -> tuple[Buffer, ...]:
        """Add a graph node that calls a function on every device that holds part of an output.

        A node without outputs runs on the devices that hold its inputs.

        Args:
            name: The node's name. The outputs are named `name`, `name.1`, `name.2` and so on.
            function: Called with one array per input and then one array per output, each with the device's local rows.
                It must write the outputs in place and must not modify the inputs.
            reads: The input buffers. Every device of the node must hold a part of each.
            *forms: The layout, row shape and dtype of each output.
            seconds: The duration of one call in simulations.

        Returns:
            The output buffers.

        Raises:
            GraphError: If a name is already in use, or a device of the node holds no part of an input.
        """
        self._check_owned(reads)
        devices = _devices(form.layout for form in forms or [buffer.form for buffer in reads])
        for buffer in reads:
            if missing := sorted({*devices} - {*buffer.form.layout.ranks}):
                raise GraphError(
                    f"{name} runs on device {missing[0]}, which holds no part of {buffer.name}; move the buffer first."
                )
        number = len(self.nodes)
        fills = tuple(
            self._buffer(f"{name}.{count}" if count else name, form, number) for count, form in enumerate(forms)
        )
        self._add(Compute(number, name, devices, tuple(reads), fills, function, seconds))
        return fills

    def move(
        self, buffer: Buffer, after: Layout, *, name: str = "", algorithm: str = "ring", counts: Buffer | None = None
    ) -> Buffer:
        """Add a graph node that redistributes `buffer`, using a collective or point-to-point messages as needed.

        Args:
            buffer: The buffer to move.
            after: The target layout.
            name: The name of the node and of the new buffer. Default: derived from the name of `buffer`.
            algorithm: The algorithm to use if the move needs an all-reduce, a reduce-scatter or an all-gather.
            counts: For variable-length rows, a buffer with one int64 per row and the same layout as `buffer`. Only the
                first `counts[i]` entries of row i are sent; the rest of the target row is left unchanged. The counts
                are moved to the target layout first.

        Returns:
            The buffer in the target layout. This is `buffer` itself if the layouts are equal and `name` is empty.

        Raises:
            GraphError: If no transition between the layouts exists, or `counts` does not match `buffer`.
        """
        self._check_owned([buffer, *([counts] if counts else [])])
        form = buffer.form
        if form.layout == after and not name:
            return buffer
        name = name or f"{buffer.name}>{sum(existing.startswith(buffer.name + '>') for existing in self.buffers)}"
        reads = [buffer]
        if counts:
            if counts.form != Form(form.layout, (), np.int64) or not form.row or form.layout.partial:
                raise GraphError(
                    f"{name}: counts must be int64, one for each row of {buffer.name}, with the same layout. "
                    f"{buffer.name} must have at least two axes and must not be a partial sum."
                )
            reads.append(self.move(counts, after, name=f"{name}.counts"))
            reads.insert(1, counts)
        try:
            change = transition(form.layout, after, algorithm, apart=bool(counts))
        except ValueError as error:
            raise GraphError(f"{name}: {error}") from error
        if form.layout.partial and not _supports_addition(form.dtype):
            raise GraphError(f"{name}: {buffer.name} is a partial sum of {form.dtype}, which cannot be added.")
        number = len(self.nodes)
        made = self._buffer(name, form._replace(layout=after), number)
        self._add(Move(number, name, change.ranks, tuple(reads), (made,), algorithm, bool(counts)))
        return made

    def keep(self, *buffers: Buffer) -> None:
        """Mark buffers as outputs, so that their memory is not reused and they can be read after the graph has run."""
        self._check_owned(buffers)
        self.kept.update(buffer.name for buffer in buffers)

    def replace_nodes(self, nodes: Iterable[Node]) -> None:
        """Replace all nodes by changed ones with the same numbers and names, as in a shallow copy of a graph."""
        self.nodes = list(nodes)
        self._by_name = {node.name: node for node in self.nodes}

    # --- order ---

    def before(self, first: str, second: str) -> None:
        """Require the graph node named `first` to finish before the one named `second` starts, on each device."""
        self.earlier[self[second].number].add(self[first].number)

    def order(self, device: int, names: Sequence[str]) -> None:
        """Fix the order in which a device runs its compute nodes (the graph nodes that call functions).

        Args:
            device: The device.
            names: The names of all compute nodes of the device, each exactly once. `sequence` checks this later, when
                the graph is complete.
        """
        for first, second in pairwise(names):
            self.before(first, second)
        self._orders[device] = tuple(names)

    def sequence(self) -> list[Node]:
        """Return the graph's nodes in the topological order that all ranks follow; ties go by insertion order.

        Raises:
            GraphError: If the graph has a cycle, or if an order given to `order` does not list each compute node of its
                device exactly once.
        """
        for device, names in self._orders.items():
            mine = {node.name for node in self.nodes if isinstance(node, Compute) and device in node.devices}
            doubled = [name for name, count in Counter(names).items() if count > 1]
            for wrong, what in (
                (doubled, "repeats"),
                (mine - {*names}, "omits"),
                ({*names} - mine, "lists nodes that it does not compute:"),
            ):
                if wrong:
                    raise GraphError(
                        f"{self.name}: the order of device {device} {what} {', '.join(sorted(wrong))}. "
                        "List each compute node of the device exactly once."
                    )
        needs = {
            node.number: {buffer.maker for buffer in node.reads if buffer.maker >= 0} | self.earlier[node.number]
            for node in self.nodes
        }
        sorter = TopologicalSorter(needs)
        try:
            sorter.prepare()
        except CycleError as error:
            cycle = " before ".join(self.nodes[number].name for number in error.args[1])
            raise GraphError(f"{self.name} has a cycle: {cycle}.") from None
        ready, ordered = list(sorter.get_ready()), []
        heapq.heapify(ready)
        while ready:
            number = heapq.heappop(ready)
            ordered.append(self.nodes[number])
            sorter.done(number)
            for successor in sorter.get_ready():
                heapq.heappush(ready, successor)
        return ordered

    # --- inspection ---

    def __getitem__(self, name: str) -> Node:
        if name not in self._by_name:
            raise GraphError(f"{self.name} has no node {name}; it has {', '.join(self._by_name) or 'none'}.")
        return self._by_name[name]

    @property
    def devices(self) -> tuple[int, ...]:
        """All devices that the graph uses, in ascending order."""
        return _devices(buffer.form.layout for buffer in self.buffers.values())

    def __str__(self) -> str:
        lines = [f"{self.name}: {len(self.nodes)} nodes on {len(self.devices)} devices"]
        lines += [f"input {buffer.name}: {buffer.form}" for buffer in self.buffers.values() if buffer.maker < 0]
        for node in self.sequence():
            reads = ", ".join(buffer.name for buffer in node.reads)
            fills = "; ".join(f"{buffer.name}: {buffer.form}" for buffer in node.fills)
            lines.append(f"{node.name} = {node}({reads}) -> {fills or 'nothing'}")
        return "\n".join([*lines, f"keep {', '.join(sorted(self.kept)) or 'nothing'}"])

    def _check_owned(self, buffers: Iterable[Buffer]) -> None:
        for buffer in buffers:
            if self.buffers.get(buffer.name) != buffer:
                raise GraphError(f"buffer {buffer.name} does not belong to graph {self.name}.")

    def _buffer(self, name: str, form: Form, maker: int) -> Buffer:
        if name in self.buffers:
            raise GraphError(f"{self.name} has two buffers called {name}; buffer names must be unique.")
        if np.dtype(form.dtype).hasobject:
            raise GraphError(f"{name} holds Python objects, which cannot be sent; use a numeric dtype.")
        self.buffers[name] = Buffer(name, form._replace(dtype=np.dtype(form.dtype)), maker)
        return self.buffers[name]

    def _add(self, node: Node) -> None:
        if node.name in self._by_name:
            raise GraphError(f"{self.name} has two nodes called {node.name}; node names must be unique.")
        self.nodes.append(node)
        self._by_name[node.name] = node


def _supports_addition(dtype: np.dtype) -> bool:
    """Return whether NumPy can add two values of `dtype`."""
    try:
        np.add(*np.zeros((2, 1), dtype))
    except TypeError:
        return False
    return True


def _devices(layouts: Iterable[Layout]) -> tuple[int, ...]:
    return tuple(sorted({rank for layout in layouts for rank in layout.ranks}))
