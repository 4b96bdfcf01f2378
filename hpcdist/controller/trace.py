"""Tracing: call a client's function once with placeholder arrays and record it as a dataflow graph.

The graph refers only to virtual devices. It has one node per sharded function call and one per array transfer,
independent of the number of devices.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any, NoReturn, Protocol
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from hpcdist.controller.call_sites import PACKAGE_FOLDER
from hpcdist.controller.resources import Slice
from hpcdist.device import accelerator_of, current_gpu
from hpcdist.device.transfers import on_host
from hpcdist.errors import ArgumentError
from hpcdist.graph.graph import Buffer, Compute, Form, Graph
from hpcdist.schedule.layout import Layout

SHORT = 1 << 16  # all-reduces of up to this many bytes are latency-bound and use recursive doubling
DIFFERENT_COPIES = (
    "differ between the devices. A function of only replicated arrays must give the same result on each: pass it a "
    "seed, or a sharded argument."
)
ARRAY = ...  # placeholder for an array in recorded arguments and return values

# --- array specs and nested containers ---
_LIKE = "supply a function for shape inference with @sharded(like=...)."


@dataclass(frozen=True, eq=False)
class Spec:
    """Static description of a sharded array. Create it with `spec_of`, so that equal specs are the same object.

    Attributes:
        form: The rows that each device holds, the row shape and the dtype.
        replicated: Whether every device holds the whole array. The array stays replicated when moved to another slice.
    """

    form: Form
    replicated: bool

    def __reduce__(self) -> tuple[Any, ...]:
        return spec_of, (self.form, self.replicated)


_SPECS: WeakValueDictionary[tuple[Form, bool], Spec] = WeakValueDictionary()


def spec_of(form: Form, replicated: bool) -> Spec:
    """Return the description of a sharded array with the layout, row shape and dtype in `form`.

    Equal descriptions are the same object, and can be compared by identity.
    """
    return _SPECS.setdefault((form, replicated), Spec(form, replicated))


def with_rows(form: Form, replicated: bool, rows: Mapping[int, int]) -> Form:
    """Return a copy of an array description (`form`) in which each device holds `rows[device]` rows."""
    starts = [0, *accumulate(rows.values())]
    if replicated:
        return form._replace(layout=Layout.replicated(max(rows.values()), [*rows]))
    return form._replace(layout=Layout.sharded(starts[-1], [*rows], starts[:-1]))


class Array(Protocol):
    """An array argument of a `@sharded` function: a placeholder during tracing, or else a handle to data on hosts."""

    @property
    def spec(self) -> Spec:
        """The array's layout, row shape and dtype."""

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Call `function(*arguments)`, where this array is one of the arguments.

        A tracing placeholder records the call in its graph. A handle to real data submits the call to the hosts.
        """


def is_array(value: Any) -> bool:
    """Return whether a value is a handle to a sharded array or a tracing placeholder for one."""
    return isinstance(getattr(value, "spec", None), Spec)


def leaves(value: Any) -> Iterator[Any]:
    """Yield the leaves of nested tuples, lists and dicts in order, skipping None."""
    if isinstance(value, (tuple, list, dict)):
        for each in value.values() if isinstance(value, dict) else value:
            yield from leaves(each)
    elif value is not None:
        yield value


def mapped(change: Callable[[Any], Any], value: Any) -> Any:
    """Apply `change` to every leaf of nested tuples, lists and dicts, preserving the structure and any None."""
    if isinstance(value, dict):
        return {key: mapped(change, each) for key, each in value.items()}
    if isinstance(value, (tuple, list)):
        return getattr(value, "_make", type(value))([mapped(change, each) for each in value])  # named tuples too
    return None if value is None else change(value)


# --- functions ---


class Sharded:
    """An SPMD function: each device calls it on its shards of the inputs and returns its shards of the outputs.

    Create one with the `sharded` decorator, which documents the arguments, and choose its devices with `on`.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        summed: bool = False,
        like: Callable[..., Any] | None = None,
        sized: bool = True,
    ) -> None:
        if summed and not sized:
            raise ArgumentError(
                f"{function.__qualname__} cannot combine summed=True with sized=False: an all-reduce needs the same "
                "size on all devices."
            )
        self.function, self.summed, self.sized, self.like = function, summed, sized, like or function
        self.name = function.__qualname__
        self.__module__, self.__doc__ = function.__module__, function.__doc__

    def on(self, devices: Slice) -> Placed:
        """Bind the function to the slice (group of virtual devices) that will execute it.

        Args:
            devices: Slice whose devices execute the function.

        Returns:
            A callable that takes sharded arrays and returns sharded arrays.

        Raises:
            ArgumentError: `devices` is not a slice.
        """
        if not isinstance(devices, Slice):
            raise ArgumentError(f"{self.name}.on() needs a slice from client.allocate, got {devices!r}.")
        return Placed(self, devices)

    def __call__(self, *_: Any, **__: Any) -> NoReturn:
        """Raise a `TypeError`, because the function needs devices: call `function.on(devices)(x)`."""
        raise TypeError(
            f"{self.name} is a sharded function and needs devices: call it as {self.name}.on(devices)(...). "
            f"To call it on NumPy arrays, or from another sharded function, use {self.name}.function(...)."
        )

    def __repr__(self) -> str:
        return f"<sharded function {self.name}>"

    def __reduce__(self) -> str:
        """Pickle the function by name, so that hosts look it up in their own copy of the module."""
        return self.name


def sharded(function: Callable[..., Any] | None = None, **how: Any) -> Any:
    """Turn a function into an SPMD function, which each device calls on its own rows of the inputs.

    Use it as `@sharded` or with options, as in `@sharded(summed=True)`, and call it as `function.on(devices)(x)`.

    A function of only replicated arrays must give the same result on each device, so pass it a seed for random numbers.
    Pass changing values as arrays, because each new constant causes a new trace. The client infers shapes by calling
    the function on zeros, which repeats its side effects; give a stand-in as `like` to avoid that.

    Args:
        function: Function from arrays to arrays, both optionally nested in tuples, lists and dicts. They are NumPy
            arrays, or CuPy arrays on a GPU island, and are sharded along their first axis. The function must not modify
            its arguments.
        **how: Any of the options `summed`, `like` and `sized`. With `summed=True`, the outputs are all-reduced over the
            slice; every device contributes, even if the inputs are replicated. `like` is the function that the client
            calls on zeros to infer output shapes and dtypes; it defaults to `function`, so set it if that is slow or
            fails on zeros. `sized=False` declares that the number of output rows depends on the data, as in a filter;
            such a function cannot be called inside a program, and using its results blocks until they exist.

    Returns:
        A `Sharded` function, or a decorator that creates one if `function` is omitted.

    Raises:
        ArgumentError: `summed=True` is combined with `sized=False`.
    """
    return Sharded(function, **how) if function else partial(Sharded, **how)


@dataclass(frozen=True)
class Placed:
    """An SPMD function together with the virtual devices that execute it. Returned by `Sharded.on`."""

    function: Sharded
    devices: Slice

    def __str__(self) -> str:
        return self.function.name

    def __call__(self, *arguments: Any) -> Any:
        """Execute the function asynchronously on its devices. While a program is being traced, only record the call.

        Args:
            *arguments: At least one sharded array. Arrays on other slices are transferred automatically. Any other
                value is a constant that is the same on all devices and becomes part of the traced program.

        Returns:
            The function's outputs as sharded arrays, with the same nesting.

        Raises:
            ArgumentError: No argument is a sharded array.
        """
        if arguments and is_array(arguments[0]):
            return arguments[0].call(self, arguments)
        array = next(filter(is_array, leaves(arguments)), None)
        if array is None:
            raise ArgumentError(f"{self} needs at least one sharded array as an argument; see client.scatter.")
        return array.call(self, arguments)


def _with_rows(value: Any) -> NDArray:
    """Return a function's output as an array with at least one axis, in the memory that it is in."""
    return value.reshape(value.shape or (1,)) if accelerator_of(value) else np.atleast_1d(value)


class Kernel:
    """Adapter that lets a graph node call a sharded function with flat lists of input and output arrays.

    Args:
        function: The sharded function.
        arguments: The arguments of the traced call, with ARRAY in place of each array.
    """

    def __init__(self, function: Sharded, arguments: tuple[Any, ...]) -> None:
        self.function, self.arguments, self.__qualname__ = function, arguments, function.name
        self._nested = any(isinstance(each, (tuple, list, dict)) for each in arguments)

    def user_objects(self) -> list[Any]:
        """Return the user's function and the constants that are passed to it."""
        return [self.function, *leaves(self.arguments)]

    def call(self, function: Callable[..., Any], arrays: Sequence[NDArray]) -> Any:
        """Call `function` with the arguments recorded during tracing, with `arrays` in place of the placeholders."""
        given = iter(arrays)
        if self._nested:
            return function(*mapped(lambda each: next(given) if each is ARRAY else each, self.arguments))
        return function(*[next(given) if each is ARRAY else each for each in self.arguments])

    def results(self, reads: Sequence[NDArray], fills: Sequence[Any]) -> list[NDArray]:
        """Call the user's function on the input arrays `reads`, and return its outputs as a flat list.

        The outputs must match the `shape` and `dtype` of the entries of `fills`, which are not written.

        Raises:
            ValueError: The outputs differ in number, shape or dtype from those inferred during tracing.
        """
        returned = self.call(self.function.function, reads)
        is_one = type(returned) is np.ndarray and returned.ndim
        made = [returned] if is_one else [*map(_with_rows, leaves(returned))]
        known = slice(0 if self.function.sized else 1, None)
        for result, fill in zip(made, fills, strict=True):
            if result.shape[known] != fill.shape[known] or result.dtype != fill.dtype:
                raise ValueError(_unexpected_output(result, fill, self.function.summed))
        return made

    def __call__(self, *arrays: NDArray) -> None:
        """Call the user's function and write its results in place. `arrays` holds the inputs, then the outputs."""
        reads = sum(each is ARRAY for each in leaves(self.arguments))
        for result, fill in zip(self.results(arrays[:reads], arrays[reads:]), arrays[reads:], strict=True):
            fill[...] = result


# --- programs ---


@dataclass(frozen=True, eq=False)
class Program:
    """The result of tracing a client's function.

    Attributes:
        graph: Dataflow graph of the function calls and transfers.
        inputs: Names of the graph's input buffers, in argument order.
        results: Names of the graph's result buffers, in return order.
        specs: Spec of each result.
        returned: The function's return value, with ARRAY in place of each result.
        sized: Whether the row counts of the results are known statically. If not, `specs` have zero rows.
        functions: The pickled functions of a program that `shipping.packed` has prepared for the hosts.
    """

    graph: Graph
    inputs: tuple[str, ...]
    results: tuple[str, ...]
    specs: tuple[Spec, ...]
    returned: Any
    sized: bool
    functions: bytes = b""


def trace(function: Callable[..., Any], arguments: tuple[Any, ...]) -> Program:
    """Call a function with placeholder arrays and return the recorded program.

    Args:
        function: Function that uses its array arguments only by passing them to sharded functions.
        arguments: The function's arguments, with a `Spec` in place of each array.

    Raises:
        ArgumentError: The function uses an array that is not derived from its arguments, or returns a non-array.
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
    """A placeholder for an array during tracing. It has a layout, shape and dtype but no values."""

    def __init__(self, trace: Trace, buffer: Buffer, replicated: bool) -> None:
        self.trace, self.buffer, self.spec = trace, buffer, spec_of(buffer.form, replicated)

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Record a call of a sharded function in this array's trace, and return the traced outputs."""
        assert isinstance(function, Placed)
        return self.trace.call(function, arguments)

    def __array__(self, *_: Any, **__: Any) -> NDArray:
        return self.get()

    def get(self) -> NDArray:
        """Raise an `ArgumentError`, because the values do not exist yet."""
        raise ArgumentError(
            f"{self.buffer.name} has no values during tracing: a program can only pass it to sharded functions."
        )


class Trace:
    """Builder for the graph of a program being traced. `sized` is whether all row counts are known statically."""

    def __init__(self, name: str, sized: bool) -> None:
        self.graph, self.sized = Graph(name), sized
        self._moved: dict[tuple[str, tuple[int, ...], bool], Buffer] = {}

    def input(self, spec: Spec) -> Traced:
        """Add an input array to the traced graph, with the layout and dtype in `spec`, and return its placeholder."""
        return Traced(self, self.graph.input(f"input{len(self.graph.buffers)}", spec.form), spec.replicated)

    def own(self, value: Any) -> Traced:
        """Return `value` if it is a placeholder of this trace, and raise `ArgumentError` otherwise."""
        if not isinstance(value, Traced) or value.trace is not self:
            what = f"{type(value).__name__} of another program" if is_array(value) else type(value).__name__
            raise ArgumentError(
                f"{self.graph.name} uses or returns a value of type {what}: a program may use and return only arrays "
                "that are its arguments or are computed from them."
            )
        return value

    def call(self, function: Placed, arguments: tuple[Any, ...]) -> Any:
        """Add a call of a `@sharded` function to the traced graph, and return placeholders for its outputs.

        Inputs on other devices are transferred first. If the function has `summed=True`, its outputs are all-reduced.
        """
        returned = self.compute(function, arguments)
        return mapped(self._sum, returned) if function.function.summed else returned

    def compute(self, function: Placed, arguments: tuple[Any, ...]) -> Any:
        """Add a function call and the transfers of its inputs to the traced graph, and return output placeholders.

        No all-reduce is added. The outputs of a `summed=True` function remain partial sums until a transfer reduces
        them.
        """
        devices, summed = function.devices.devices, function.function.summed
        if self.sized > function.function.sized:
            raise ArgumentError(
                f"{function} has a data-dependent row count (sized=False): call it directly, not in a program."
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
        """Add a transfer to the traced graph that shards or replicates an array on `devices`, and return the result.

        An array of per-device partial sums is reduced by the transfer. An identical earlier transfer is reused.
        """
        lay = Layout.replicated if replicated else Layout.sharded
        key = array.buffer.name, devices.devices, replicated
        if key not in self._moved:
            if array.spec.replicated:
                self._compare_copies(array.buffer, devices)
            self._moved[key] = self.graph.move(array.buffer, lay(array.spec.form.layout.length, devices.devices))
        return Traced(self, self._moved[key], replicated)

    def _compare_copies(self, buffer: Buffer, receivers: Slice) -> None:
        """Make the run fail if the copies of a replicated buffer differ, as each receiver gets only one of them."""
        graph, holders = self.graph, buffer.form.layout.ranks
        was_received = buffer.maker >= 0 and not isinstance(graph.nodes[buffer.maker], Compute)
        if len(holders) == 1 or was_received:
            return
        form = Form(Layout.sharded(len(holders), holders), (), np.dtype(np.uint64))
        (digests,) = graph.compute(f"digest#{len(graph.nodes)}", Kernel(Sharded(digest_of), (ARRAY,)), [buffer], form)
        digests = graph.move(digests, Layout.replicated(len(holders), receivers.devices))
        graph.compute(f"compare_copies#{len(graph.nodes)}", Kernel(Sharded(_require_equal), (ARRAY,)), [digests])

    def _on(self, array: Traced, devices: Slice) -> Buffer:
        """Return the graph buffer that holds `array` on `devices`, adding a transfer if the array is elsewhere."""
        there = array.spec.form.layout.ranks == devices.devices
        return (array if there else self.move(array, devices, array.spec.replicated)).buffer

    def _sum(self, summands: Traced) -> Traced:
        form = summands.spec.form
        nbytes = form.layout.length * form.row_elements * form.dtype.itemsize
        algorithm = "recursive_doubling" if nbytes <= SHORT else "ring"
        everywhere = Layout.replicated(form.layout.length, form.layout.ranks)
        return Traced(self, self.graph.move(summands.buffer, everywhere, algorithm=algorithm), replicated=True)


def digest_of(array: NDArray) -> NDArray:
    """Return a checksum of an array, as an array on the host."""
    flat = np.ascontiguousarray(on_host(array)).reshape(-1)
    return np.array([xxh3_64_intdigest(flat.view(np.uint8).data)], np.uint64)


def _require_equal(digests: NDArray) -> None:
    if len(set(digests.tolist())) > 1:
        raise ValueError(f"the copies of a replicated array {DIFFERENT_COPIES}")


def _results(
    kernel: Kernel, reads: Sequence[Form], devices: Sequence[int], replicated: bool
) -> tuple[Any, Iterator[Form]]:
    """Infer a function's outputs by calling it on zeros, once for each distinct set of per-device input shapes.

    Returns:
        The return value for the first device, and the global form of each output.
    """

    def called(shapes: tuple[tuple[int, ...], ...]) -> Any:
        zeros = [np.zeros(*each) for each in zip(shapes, dtypes, strict=True)]
        try:
            with np.errstate(all="ignore"):
                return mapped(_with_rows, _call_on_zeros(kernel, zeros))
        except Exception as error:
            raise ArgumentError(_failed_on_zeros(function.name, zeros, error)) from error

    function, dtypes = kernel.function, [form.dtype for form in reads]
    shapes = [tuple((form.layout.rows(device), *form.row) for form in reads) for device in devices]
    found = {each: called(each) for each in dict.fromkeys(shapes)}
    shards = [[*leaves(found[each])] for each in shapes]
    forms = (_form(kernel, parts, devices, replicated) for parts in zip(*shards, strict=True))
    return found[shapes[0]], forms


def _call_on_zeros(kernel: Kernel, zeros: Sequence[NDArray]) -> Any:
    """Call a function for shape inference. One that accepts only CuPy arrays gets them, if the client has a GPU."""
    try:
        return kernel.call(kernel.function.like, zeros)
    except (TypeError, AttributeError):
        cupy = sys.modules.get("cupy")
        if not cupy or not cupy.is_available():
            raise
    return kernel.call(kernel.function.like, [*map(current_gpu().put, zeros)])


def _form(kernel: Kernel, parts: Sequence[NDArray], devices: Sequence[int], replicated: bool) -> Form:
    """Return the global layout, row shape and dtype of a function's output, given each device's shard in `parts`.

    Raise `ArgumentError` if the shards' shapes or dtypes are incompatible.
    """
    summed = kernel.function.summed
    if len({(part.shape[0 if replicated or summed else 1 :], part.dtype) for part in parts}) > 1:
        shapes = ", ".join(dict.fromkeys(f"{part.dtype}{list(part.shape)}" for part in parts))
        raise ArgumentError(f"{kernel.function.name} returns shards with incompatible shapes or dtypes: {shapes}.")
    first = parts[0]
    form = Form(Layout.summands(len(first), devices), first.shape[1:], first.dtype)
    rows = {device: len(part) for device, part in zip(devices, parts, strict=True)}
    return form if summed else with_rows(form, replicated, rows)


def _failed_on_zeros(name: str, inputs: Sequence[Any], error: Exception) -> str:
    """Return the message for a function that raised `error` when it was called on zeros of the shapes of `inputs`."""
    frames = [
        each for each in traceback.extract_tb(error.__traceback__) if not each.filename.startswith(PACKAGE_FOLDER)
    ]
    where = "".join(traceback.format_list(frames[:1]))
    given = ", ".join(map(_described, inputs))
    message = f"{name} was called with zeros to infer its output shapes, and failed for {given}: {error!r}."
    if isinstance(error, ImportError):
        message += f" If the module is installed only on the hosts, {_LIKE}"
    elif "cupy" in f"{error} {[each.filename for each in frames]}".lower():
        message += f" If the function needs CuPy arrays, {_LIKE}"
    elif not isinstance(error, (NameError, AttributeError, TypeError)):  # no values could cause these
        message += f" If the function works on your data, {_LIKE}"
    return f"{message}\n{where}".rstrip()


def _unexpected_output(found: Any, traced: Any, summed: bool) -> str:
    """Return the message for an output whose shape or dtype differs from the inferred one."""
    message = f"the function returned {_described(found)}, but tracing it on zeros gave {_described(traced)}."
    if (found.shape[1:], found.dtype) == (traced.shape[1:], traced.dtype) and not summed:
        return f"{message} If the number of rows depends on the data, as in a filter, use @sharded(sized=False)."
    return f"{message} Return the same shape and dtype for any values, or {_LIKE}"


def _described(array: Any) -> str:
    return f"{array.dtype}{list(array.shape)}"
