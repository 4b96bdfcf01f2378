"""The parts of the client API that are the same in the controller's process and in a separate one."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from functools import wraps
from typing import Any, Generic, NamedTuple, Self, TypeVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.controller.definitions import Definitions, ignoring_side_effects
from hpcdist.controller.resources import Slice
from hpcdist.controller.trace import ARRAY, Kernel, Program, Spec, is_array, leaves, mapped, spec_of, trace
from hpcdist.controller.trace_cache import key_of
from hpcdist.device.buffers import problem_with_mask
from hpcdist.device.transfers import on_host
from hpcdist.errors import ArgumentError
from hpcdist.graph.graph import Compute, Form
from hpcdist.schedule.layout import Layout

T = TypeVar("T")
Array = TypeVar("Array", bound="ArrayFuture")


class ArrayFuture(ABC):
    """Handle to an array that is stored on hosts, either sharded by rows or replicated.

    The handle is a future: a program returns it before the values are computed. Hosts keep the data until the last
    reference to the handle is dropped or its client is closed. Create one with a client's `scatter` or `replicate`,
    or by calling a sharded function or a program.
    """

    client: Any
    _spec: Any  # None, or without row counts if `_sized` is false, until a data-dependent size is known
    _sized = True

    @property
    @abstractmethod
    def spec(self) -> Spec:
        """The array's distribution over devices, row shape and dtype.

        If the number of rows depends on the data (`@sharded(sized=False)`), this blocks until the array is computed.
        """

    @property
    def shape(self) -> tuple[int, ...]:
        """The global shape of the array."""
        return (self.spec.form.layout.length, *self.spec.form.row)

    @property
    def dtype(self) -> np.dtype:
        """The element type of the array."""
        return self.spec.form.dtype

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Submit `function(*arguments)` to the hosts without waiting, through the client that owns this array."""
        return self.client.call(function, arguments)

    def get(self) -> NDArray:
        """Wait until the array is computed and fetch it from the hosts.

        Returns:
            The whole array as a NumPy array.

        Raises:
            HostError: A function that the array depends on failed, a shard was lost with its host, or the copies of a
                replicated array differ.
        """
        return self.client.get(self)

    def wait(self) -> None:
        """Block until the array is computed, without fetching it.

        Raises:
            HostError: A function that the array depends on failed.
        """
        self.client.wait(self)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray:
        return np.asarray(self.get(), dtype)

    def __repr__(self) -> str:
        """Describe the array without waiting for it or contacting the controller."""
        what = "of data-dependent size"
        if self._spec and self._sized:
            count = len(self._spec.form.layout.ranks)
            how = "replicated on" if self._spec.replicated else "sharded over"
            what = f"{self.dtype}{list(self.shape)}, {how} {count} device{'s' * (count != 1)}"
        state = "its client is closed" if self.client._closed else "get() fetches the values"
        return f"<{type(self).__name__} {what}; {state}>"


class _CachedTrace(NamedTuple):
    registered: Any  # the result of `_register`
    returned: Any  # the nesting of the results
    definitions: Definitions


class BaseClient(ABC, Generic[Array]):
    """Placing arrays, and tracing and calling programs. A client is a context manager that calls `close` on exit."""

    def __init__(self) -> None:
        self._traces: dict[Hashable, _CachedTrace] = {}
        self._closed = False

    @abstractmethod
    def close(self) -> None:
        """Wait for this client's work to finish, then free its arrays, programs and virtual devices."""

    @abstractmethod
    def put(self, array: NDArray, spec: Spec) -> Array:
        """Send an array to the devices and in the layout that `spec` gives."""

    @abstractmethod
    def _register(self, program: Program) -> Any:
        """Send a traced program to the hosts, and return the object by which `_submit` knows it."""

    @abstractmethod
    def _submit(self, registered: Any, arrays: list[Array]) -> Sequence[Array]:
        """Submit one run of a program without waiting for it, and return its results."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _check_open(self) -> None:
        if self._closed:
            raise ArgumentError("the client is closed and its arrays were freed; call get() before closing it.")

    def run(self, program: Callable[[Self], T]) -> T:
        """Call the user's main function `program` with this client and return its result.

        When a host fails to execute a function, the error shows the client's stack frames from this call downwards.
        """
        return program(self)

    def scatter(self, array: ArrayLike, devices: Slice) -> Array:
        """Shard an array along its first axis, giving each device a contiguous block of rows.

        Args:
            array: Data to send. A scalar is treated as an array of one element.
            devices: Slice that receives the shards.

        Returns:
            A handle to the sharded array.

        Raises:
            MemoryError: The array does not fit within the controller's `memory` limit.
        """
        whole = _rows_of(array)
        layout = Layout.sharded(len(whole), devices.devices)
        return self.put(whole, spec_of(Form(layout, whole.shape[1:], whole.dtype), False))

    def replicate(self, array: ArrayLike, devices: Slice) -> Array:
        """Copy an array to every device of a slice (a group of virtual devices returned by `allocate`).

        Args:
            array: Data to send. A scalar is treated as an array of one element.
            devices: Slice that receives the copies.

        Returns:
            A handle to the replicated array.

        Raises:
            MemoryError: The array does not fit within the controller's `memory` limit.
        """
        whole = _rows_of(array)
        layout = Layout.replicated(len(whole), devices.devices)
        return self.put(whole, spec_of(Form(layout, whole.shape[1:], whole.dtype), True))

    def program(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function so that all its calls to `@sharded` functions go to the hosts as one dataflow graph.

        Use it as a decorator, `@client.program`. See `call` for the tracing rules.

        Args:
            function: Function that passes its array arguments through sharded functions and returns arrays.

        Returns:
            A callable that takes positional arguments, submits a run and returns array futures.
        """

        @wraps(function)
        def call(*arguments: Any) -> Any:
            return self.call(function, arguments)

        return call

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Trace a function into a dataflow graph and submit it to the hosts, without waiting for the results.

        The function is traced once for each combination of array layouts, dtypes and non-array argument values, and
        again after a change to a function or variable that it uses. The call blocks if the client has too many queued
        runs, if an argument is still being computed for another client or must migrate, or if memory must be freed.

        Args:
            function: Function that calls sharded functions, or a single sharded function bound to a slice.
            arguments: Array futures and constants, optionally nested in tuples, lists and dicts.

        Returns:
            The function's return value, with an array future in place of each array.

        Raises:
            ArgumentError: The function cannot be traced or pickled, or the client is closed.
            HostError: A shard of an argument was lost with its host.
            MemoryError: The run exceeds the controller's `memory` limit, and no run in flight can free any.
        """
        self._check_open()
        arrays: list[Array] = []
        key = key_of(function, arguments, arrays)
        cached = self._traces.get(key)
        if cached is None or not cached.definitions.are_current():
            cached = self._traces[key] = self._trace(function, arguments)
        results = self._submit(cached.registered, arrays)
        if cached.returned is ARRAY:
            return results[0]
        remaining = iter(results)
        return mapped(lambda _: next(remaining), cached.returned)

    def _trace(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> _CachedTrace:
        roots = [function, *(each for each in leaves(arguments) if not is_array(each))]
        with ignoring_side_effects(roots):
            program = trace(function, mapped(lambda each: each.spec if is_array(each) else each, arguments))
            registered = self._register(program)
        kernels: list[Any] = [node.function for node in program.graph.nodes if isinstance(node, Compute)]
        self._check_kernels(kernels)
        roots += [each for kernel in kernels for each in kernel.user_objects()]
        return _CachedTrace(registered, program.returned, Definitions(roots))

    def _check_kernels(self, kernels: list[Kernel]) -> None:
        """Raise `ArgumentError` if the hosts would compute something else than the client has traced."""


def _rows_of(array: ArrayLike) -> NDArray:
    for part in array if isinstance(array, list | tuple) else [array]:
        if problem := problem_with_mask("the array", part):
            raise ArgumentError(problem)
    return np.atleast_1d(on_host(array))
