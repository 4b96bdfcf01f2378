"""From Python to a graph: a client's program is called once with arrays that have no numbers yet, and written down.

The graph names virtual devices only. It has one node for each sharded function that was called, and one for each array
that had to move, however many devices there are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import accumulate
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.controller.resources import Slice
from hpcdist.errors import ArgumentError
from hpcdist.graph.graph import Buffer, Form, Graph
from hpcdist.schedule.layout import Layout

SHORT = 1 << 16  # bytes of a sum that takes as long as its messages, not as its bytes
ARRAY = ...  # stands where an array is given

# --- what there is before there are numbers ---


@dataclass(frozen=True, eq=False)
class Spec:
    """What is known of an array before it is there; made by `spec_of`, so that equal ones are the same.

    Attributes:
        form: Who holds which rows, and their type.
        replicated: Whether each device holds all, as then will those of any slice that it moves to.
    """

    form: Form
    replicated: bool


@cache
def spec_of(form: Form, replicated: bool) -> Spec:
    """The one spec with these."""
    return Spec(form, replicated)


def with_rows(form: Form, replicated: bool, rows: Mapping[int, int]) -> Form:
    """The form of an array that has so many rows on each device."""
    starts = [0, *accumulate(rows.values())]
    if replicated:
        return form._replace(layout=Layout.replicated(max(rows.values()), [*rows]))
    return form._replace(layout=Layout.sharded(starts[-1], [*rows], starts[:-1]))


class Array(Protocol):
    """What sharded functions are called with: a `Traced` within a program, or a `ShardedArray` of a client."""

    @property
    def spec(self) -> Spec:
        """What it is."""

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Call a function with arguments of which this array is one."""


def is_array(value: Any) -> bool:
    """Whether it is such an array."""
    return isinstance(getattr(value, "spec", None), Spec)


def leaves(value: Any) -> Iterator[Any]:
    """What lies in tuples, lists and dictionaries; nothing in None."""
    if isinstance(value, (tuple, list, dict)):
        for each in value.values() if isinstance(value, dict) else value:
            yield from leaves(each)
    elif value is not None:
        yield value


def mapped(change: Callable[[Any], Any], value: Any) -> Any:
    """The same tuples, lists and dictionaries, with what lies in them changed."""
    if isinstance(value, dict):
        return {key: mapped(change, each) for key, each in value.items()}
    if isinstance(value, (tuple, list)):
        return type(value)([mapped(change, each) for each in value])
    return None if value is None else change(value)


# --- functions ---


class Sharded:
    """A function that each device of a slice calls with its part of some arrays, and that returns its part of others.

    Args:
        function: From arrays to arrays, either of them also in tuples, lists and dictionaries. Their first axis is what
            devices share out. It must not change what it is given.
        summed: Whether what devices return are summands, of which each device gets the sum; each counts, also where all
            have the same.
        like: Called by the client with zeros, to see what the function returns: the function itself, unless that takes
            long or makes nothing of zeros.
        sized: Whether that tells how many rows there will be. If only the data do, as after a filter, the function is
            called by itself, not in programs, and who uses its results waits for them.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        summed: bool = False,
        like: Callable[..., Any] | None = None,
        sized: bool = True,
    ) -> None:
        if "<" in function.__qualname__:
            raise ArgumentError(
                f"{function.__qualname__} must stand at the top level of a module, where hosts find it."
            )
        if summed and not sized:
            raise ArgumentError(f"{function.__qualname__} returns summands, which must be of the same size everywhere.")
        self.function, self.summed, self.sized, self.like = function, summed, sized, like or function
        self.name = function.__qualname__
        self.__module__, self.__doc__ = function.__module__, function.__doc__

    def on(self, devices: Slice) -> Placed:
        """The function on a slice, to be called with arrays."""
        return Placed(self, devices)

    def __reduce__(self) -> str:
        """Hosts find it by its name, in the same module."""
        return self.name


def sharded(function: Callable[..., Any] | None = None, **how: Any) -> Any:
    """Let many devices call a function, which stands at the top level of a module: `@sharded`; see `Sharded`."""
    return Sharded(function, **how) if function else partial(Sharded, **how)


@dataclass(frozen=True)
class Placed:
    """A sharded function on a slice."""

    function: Sharded
    devices: Slice

    def __str__(self) -> str:
        return self.function.name

    def __call__(self, *arguments: Any) -> Any:
        """Call it with arrays, at least one; anything else is the same for all devices, and part of the program."""
        array = next(filter(is_array, leaves(arguments)), None)
        if array is None:
            raise ArgumentError(f"{self} needs an array that lies on devices; see client.scatter.")
        return array.call(self, arguments)


class Kernel:
    """A sharded function as a node of a graph calls it: with arrays to read, then arrays to fill.

    Args:
        function: Which.
        arguments: As it was called, with ARRAY for each array.
    """

    def __init__(self, function: Sharded, arguments: tuple[Any, ...]) -> None:
        self.function, self.arguments, self.__qualname__ = function, arguments, function.name
        self._nested = any(isinstance(each, (tuple, list, dict)) for each in arguments)

    def call(self, function: Callable[..., Any], arrays: Sequence[NDArray]) -> Any:
        """What a function returns for some arrays and the constants."""
        given = iter(arrays)
        if self._nested:
            return function(*mapped(lambda each: next(given) if each is ARRAY else each, self.arguments))
        return function(*[next(given) if each is ARRAY else each for each in self.arguments])

    def results(self, reads: Sequence[NDArray], fills: Sequence[NDArray]) -> list[NDArray]:
        """What its own function returns, compared with where it could be put.

        Raises:
            ValueError: it is something else than it was for zeros.
        """
        returned = self.call(self.function.function, reads)
        is_one = type(returned) is np.ndarray and returned.ndim
        made = [returned] if is_one else [*map(np.atleast_1d, leaves(returned))]
        known = slice(0 if self.function.sized else 1, None)
        for result, fill in zip(made, fills, strict=True):
            if result.shape[known] != fill.shape[known] or result.dtype != fill.dtype:
                found, traced = (f"{each.dtype}{list(each.shape)}" for each in (result, fill))
                raise ValueError(f"it returned {found}, and {traced} for zeros")
        return made

    def __call__(self, *arrays: NDArray) -> None:
        """Fill the last arrays."""
        reads = sum(each is ARRAY for each in leaves(self.arguments))
        for result, fill in zip(self.results(arrays[:reads], arrays[reads:]), arrays[reads:], strict=True):
            fill[...] = result


# --- programs ---


@dataclass(frozen=True, eq=False)
class Program:
    """A function of a client's, traced.

    Attributes:
        graph: What is done.
        inputs: Names of its buffers, in order.
        results: Likewise.
        specs: Of the results.
        returned: What the function returns, with ARRAY for each result.
        sized: Whether it is known how many rows results have; if not, `specs` have none.
    """

    graph: Graph
    inputs: tuple[str, ...]
    results: tuple[str, ...]
    specs: tuple[Spec, ...]
    returned: Any
    sized: bool


def trace(function: Callable[..., Any], arguments: tuple[Any, ...]) -> Program:
    """Write down what a function does.

    Args:
        function: Of arrays, on which it calls sharded functions, and nothing else.
        arguments: With a `Spec` for each array.

    Raises:
        ArgumentError: it uses, or returns, what is no array of its own.
    """
    sized = function.function.sized if isinstance(function, Placed) else True
    made = Trace(getattr(function, "__name__", str(function)), sized)
    returned = function(*mapped(lambda each: made.input(each) if isinstance(each, Spec) else each, arguments))
    results = [made.own(each) for each in leaves(returned)]
    made.graph.keep(*(result.buffer for result in results))
    return Program(
        made.graph,
        tuple(name for name, buffer in made.graph.buffers.items() if buffer.maker < 0),
        tuple(result.buffer.name for result in results),
        tuple(result.spec for result in results),
        mapped(lambda _: ARRAY, returned),
        sized,
    )


class Traced:
    """An array of a program that is being traced."""

    def __init__(self, trace: Trace, buffer: Buffer, replicated: bool) -> None:
        self.trace, self.buffer, self.spec = trace, buffer, spec_of(buffer.form, replicated)

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Write down a call of a sharded function."""
        assert isinstance(function, Placed)
        return self.trace.call(function, arguments)

    def __array__(self, *_: Any, **__: Any) -> NDArray:
        raise ArgumentError(
            f"{self.buffer.name} has no numbers yet: a program can only call sharded functions with it."
        )


class Trace:
    """A graph in the making; `sized` is whether the sizes of all its arrays are known."""

    def __init__(self, name: str, sized: bool) -> None:
        self.graph, self.sized = Graph(name), sized
        self._moved: dict[tuple[str, tuple[int, ...], bool], Buffer] = {}

    def input(self, spec: Spec) -> Traced:
        """An array that is given for each run."""
        return Traced(self, self.graph.input(f"input{len(self.graph.buffers)}", spec.form), spec.replicated)

    def own(self, value: Any) -> Traced:
        """An array of this program, as it is."""
        if not isinstance(value, Traced) or value.trace is not self:
            what = f"{type(value).__name__} of another program" if is_array(value) else type(value).__name__
            raise ArgumentError(f"{self.graph.name} uses or returns a {what}: give arrays that it needs as arguments.")
        return value

    def call(self, function: Placed, arguments: tuple[Any, ...]) -> Any:
        """Add a node, after those that move what it reads; returns what the function returns, traced."""
        returned = self.compute(function, arguments)
        return mapped(self._sum, returned) if function.function.summed else returned

    def compute(self, function: Placed, arguments: tuple[Any, ...]) -> Any:
        """The same, but summands stay where they are until they are moved."""
        devices, summed = function.devices.devices, function.function.summed
        if self.sized > function.function.sized:
            raise ArgumentError(
                f"{function} returns as many rows as the data say: call it by itself, not in a program."
            )
        arrays = [self.own(each) for each in leaves(arguments) if is_array(each)]
        reads = [self._on(array, function.devices) for array in arrays]
        kernel = Kernel(function.function, mapped(lambda each: ARRAY if is_array(each) else each, arguments))
        name = f"{kernel.function.name}#{len(self.graph.nodes)}"
        replicated = not summed and all(array.spec.replicated for array in arrays)
        returned, forms = _results(kernel, [buffer.form for buffer in reads], devices, replicated)
        if not self.sized:
            forms = (with_rows(form, replicated, dict.fromkeys(devices, 0)) for form in forms)
        results = iter(self.graph.compute(name, kernel, reads, *forms))
        return mapped(lambda _: Traced(self, next(results), replicated), returned)

    def move(self, array: Traced, devices: Slice, replicated: bool = False) -> Traced:
        """An array, or the sum of summands, scattered or replicated on a slice; it moves there once."""
        lay = Layout.replicated if replicated else Layout.sharded
        key = array.buffer.name, devices.devices, replicated
        if key not in self._moved:
            self._moved[key] = self.graph.move(array.buffer, lay(array.spec.form.layout.length, devices.devices))
        return Traced(self, self._moved[key], replicated)

    def _on(self, array: Traced, devices: Slice) -> Buffer:
        """The array where it is wanted."""
        there = array.spec.form.layout.ranks == devices.devices
        return (array if there else self.move(array, devices, array.spec.replicated)).buffer

    def _sum(self, summands: Traced) -> Traced:
        form = summands.spec.form
        nbytes = form.layout.length * form.row_elements * form.dtype.itemsize
        algorithm = "recursive_doubling" if nbytes <= SHORT else "ring"
        everywhere = Layout.replicated(form.layout.length, form.layout.ranks)
        return Traced(self, self.graph.move(summands.buffer, everywhere, algorithm=algorithm), replicated=True)


def _results(
    kernel: Kernel, reads: Sequence[Form], devices: Sequence[int], replicated: bool
) -> tuple[Any, Iterator[Form]]:
    """(what a function returns, the forms of that), by calling it with zeros, once for each shape that a device has."""

    def called(shapes: tuple[tuple[int, ...], ...]) -> Any:
        try:
            with np.errstate(all="ignore"):
                zeros = [np.zeros(*each) for each in zip(shapes, dtypes, strict=True)]
                return mapped(np.atleast_1d, kernel.call(function.like, zeros))
        except Exception as error:
            given = ", ".join(f"{dtype}{list(shape)}" for shape, dtype in zip(shapes, dtypes, strict=True))
            raise ArgumentError(
                f"{function.name} is called with zeros to see what it returns, and fails for {given}: {error!r}. "
                "Give it another one for that: @sharded(like=...)."
            ) from error

    function, dtypes = kernel.function, [form.dtype for form in reads]
    shapes = [tuple((form.layout.rows(device), *form.row) for form in reads) for device in devices]
    found = {each: called(each) for each in dict.fromkeys(shapes)}
    shards = [[*leaves(found[each])] for each in shapes]
    forms = (_form(kernel, parts, devices, replicated) for parts in zip(*shards, strict=True))
    return found[shapes[0]], forms


def _form(kernel: Kernel, parts: Sequence[NDArray], devices: Sequence[int], replicated: bool) -> Form:
    """Of a result, from the part of each device."""
    summed = kernel.function.summed
    if len({(part.shape[0 if replicated or summed else 1 :], part.dtype) for part in parts}) > 1:
        shapes = ", ".join(dict.fromkeys(f"{part.dtype}{list(part.shape)}" for part in parts))
        raise ArgumentError(f"{kernel.function.name} returns arrays on its devices that do not fit together: {shapes}.")
    first = parts[0]
    form = Form(Layout.summands(len(first), devices), first.shape[1:], first.dtype)
    rows = {device: len(part) for device, part in zip(devices, parts, strict=True)}
    return form if summed else with_rows(form, replicated, rows)
