"""NumPy's operations on traced memory. Those that move or add elements are followed, and all others are objected to."""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.places import is_users_file, place_in
from hpcdist.functions.simulated import modules
from hpcdist.functions.simulated.modules import DeviceArray
from hpcdist.functions.simulated.traced_memory import ZERO, Memory, Run, Slices, addresses_of, memory_of, refuse
from hpcdist.functions.simulated.tracing import Tracer

# NumPy builds these from views, and from operations that `Traced` has.
COMPOSED = {
    *("array_split", "split", "vsplit", "reshape", "ravel", "squeeze", "swapaxes", "transpose", "moveaxis", "flip"),
    *("atleast_1d", "atleast_2d", "expand_dims", "roll", "stack", "hstack", "vstack", "append", "sum", "put"),
    *("shape", "size", "ndim", "result_type", "iscomplexobj", "may_share_memory", "shares_memory"),
}
GATHERING = {"take", "tile", "repeat", "delete", "resize"}  # these only pick elements of their first argument
UNROLLED = 8  # terms, from which NumPy adds a single column in pairs
READING = ("item", "tobytes", "round", "__bool__", "__float__", "__int__", "__repr__", "__str__", "__format__")


class Traced(np.ndarray):
    """An array in traced memory. One element is an array without dimensions."""

    def __getitem__(self, key: Any) -> Any:
        view = self._view(key)
        if view is None:
            return self._gathered(addresses_of(self)[key])
        return view if view.ndim else view.copy()

    def __setitem__(self, key: Any, value: Any) -> None:
        view = self._view(key)
        if view is None:
            addresses = addresses_of(self)[key]
            self._at(addresses).write(runs_of(value, addresses.shape, self.dtype))
        else:
            view._write(runs_of(value, view.shape, self.dtype))

    def _view(self, key: Any) -> Any:
        """Return the view that `key` selects, or None if NumPy would copy."""
        if type(key) is slice:
            return super().__getitem__(key)
        parts = key if isinstance(key, tuple) else (key,)
        if not all(part is None or part is ... or isinstance(part, slice | int | np.integer) for part in parts):
            return None
        return super().__getitem__(parts if ... in parts else (*parts, ...))

    def _at(self, addresses: NDArray[np.int64]) -> Slices:
        return Slices.at(cast(Memory, memory_of(self)), addresses, self.itemsize)

    def _gathered(self, addresses: NDArray[np.int64]) -> Traced:
        return self._new(addresses.shape, self._at(addresses).read())

    def _new(self, shape: Any, runs: Sequence[Run], dtype: Any = None) -> Traced:
        return allocate(shape, self.dtype if dtype is None else dtype, runs, type(self))

    def _write(self, runs: Sequence[Run]) -> None:
        if not self.flags.writeable:
            raise ValueError("assignment destination is read-only")
        _own_slices(self).write(runs)

    def astype(self, dtype: Any, *arguments: Any, **keywords: Any) -> Any:
        """See `np.ndarray.astype`."""
        if not keywords.get("copy", True) and self.dtype == dtype:
            return self
        if self.dtype != dtype and np.dtype(dtype).kind != "f":
            return _untraced("converts the values", np.ndarray.astype, (self, dtype), {})
        return self._new(self.shape, runs_of(self, self.shape, np.dtype(dtype)), dtype)

    def copy(self, order: Any = "C") -> Any:
        """See `np.ndarray.copy`."""
        return self.astype(self.dtype)

    __copy__ = __deepcopy__ = copy

    def flatten(self, order: Any = "C") -> Any:
        """See `np.ndarray.flatten`."""
        return self.copy().ravel(order)

    @property  # type: ignore[misc]
    def flat(self) -> Any:
        """See `np.ndarray.flat`."""
        return self.ravel() if self.flags.c_contiguous else refuse("uses `flat` on a strided array")

    def resize(self, *arguments: Any, **keywords: Any) -> None:
        """Give no verdict, because a traced array does not own its memory."""
        refuse("resizes an array in place")

    def fill(self, value: Any) -> None:
        """See `np.ndarray.fill`."""
        self[...] = value

    def put(self, indices: Any, values: Any, mode: Any = "raise") -> None:
        """See `np.ndarray.put`."""
        addresses = addresses_of(self).take(indices, mode=mode)
        self._at(addresses).write(runs_of(values, addresses.shape, self.dtype))

    def take(self, *arguments: Any, **keywords: Any) -> Any:
        """See `np.ndarray.take`."""
        return np.take(self, *arguments, **keywords)

    def tolist(self) -> Any:
        """Return the elements, which are no longer of the array's type."""
        Tracer.running.object("converts the values to Python's numbers")
        return [*self]

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _unpickled, (Tracer.running.pack(_own_slices(self).read()), self.shape, self.dtype, type(self))

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **keywords: Any) -> Any:
        (out,) = keywords.pop("out", (None,))[:1]
        if ufunc is np.add and method == "__call__" and {*keywords} <= {"casting"}:
            total: Any = self._sum(*inputs)
        elif ufunc is np.add and method == "reduce" and self._adds_rows(**keywords):
            total = functools.reduce(self._sum, self, np.zeros((), self.dtype))  # NumPy too begins with zero
        else:
            how = f" with {', '.join(f'{key}={value}' for key, value in keywords.items()):.80}" if keywords else ""
            total = _untraced(f"applies {ufunc.__name__} to the values{how}", getattr(ufunc, method), inputs, keywords)
        if out is None:
            return total
        if not isinstance(out, Traced):
            return _untraced("writes the values into an array that is not from np.empty or np.zeros", _first, [out], {})
        out[...] = total
        return out

    def _sum(self, first: Any, second: Any) -> Traced:
        first, second = map(_stacked, (first, second))
        shape = np.broadcast(first, second).shape
        dtype = np.result_type(first, second)
        return self._new(shape, Tracer.running.add(runs_of(first, shape, dtype), runs_of(second, shape, dtype)), dtype)

    def _adds_rows(self, axis: Any = 0, dtype: Any = None, where: Any = True, **others: Any) -> bool:
        """Return whether a reduction with these arguments adds one row after the other."""
        is_plain = where is True and dtype in (None, self.dtype) and not any(others.values())
        is_in_order = (
            self.shape[:1] != (self.size,) or not self.size or (self.size < UNROLLED and self.dtype.char in "fd")
        )
        return axis == 0 and is_plain and is_in_order and self.ndim > 1 and self.flags.c_contiguous

    def __array_function__(self, func: Any, types: Any, args: Any, kwargs: Any) -> Any:
        name = func.__name__
        if name in COMPOSED:
            return super().__array_function__(func, types, args, kwargs)
        if name in GATHERING and args[0] is self:
            out = kwargs.pop("out", None)
            picked = self._gathered(np.asarray(func(addresses_of(self), *args[1:], **kwargs)))
            return picked if out is None else _copyto(out, picked)
        result = FUNCTIONS[name](*args, **kwargs) if name in FUNCTIONS else NotImplemented
        how = ", with an axis or option that is not followed," if name in FUNCTIONS else ""
        return (
            _untraced(f"passes the values to {name}{how}", func, args, kwargs) if result is NotImplemented else result
        )


class TracedOnDevice(Traced, DeviceArray):
    """Stands for a `cupy.ndarray` in traced memory."""

    __module__ = "cupy"
    __qualname__ = "ndarray"


def _reading(name: str) -> Callable[..., Any]:
    return lambda *arguments: _untraced("looks at the values", getattr(np.ndarray, name), arguments, {})


for _name in READING:
    setattr(Traced, _name, _reading(_name))


def allocate(shape: Any, dtype: Any, runs: Sequence[Run], kind: type[Traced] = Traced) -> Traced:
    """Return a new array with the elements `runs`."""
    return np.asarray(Memory(np.dtype(dtype), runs)).reshape(shape).view(kind)


def _unpickled(ticket: int, shape: Any, dtype: np.dtype, kind: type[Traced]) -> Traced:
    return allocate(shape, dtype, Tracer.running.unpack(ticket), kind)


def _own_slices(array: NDArray) -> Slices:
    slices = Slices.of(array)
    if array.dtype != slices.memory.dtype:
        Tracer.running.object(f"views the values as {array.dtype}")
    return slices


def _stacked(value: Any) -> Any:
    if not isinstance(value, list | tuple):
        return value
    return np.stack(value) if any(map(memory_of, value)) else np.array(value)


def runs_of(value: Any, shape: tuple[int, ...], dtype: np.dtype) -> list[Run]:
    """Return the elements that an array of this shape and dtype gets if `value` is assigned to it."""
    value = _stacked(value)
    if not memory_of(value):
        is_zero = not any(np.asarray(value, dtype).tobytes())
        return [Run(math.prod(shape), 0, ZERO if is_zero else f"holds a constant from {place_in(sys._getframe())}")]
    if value.dtype != dtype:
        Tracer.running.object(f"converts {value.dtype} to {dtype}")
    return _own_slices(value if value.shape == shape else np.broadcast_to(np.asarray(value), shape)).read()


def _first(value: Any) -> Any:
    return value


def _untraced(what: str, function: Callable[..., Any], arguments: Sequence[Any], keywords: dict[str, Any]) -> Any:
    """Object to a call. If the tracer is lenient, make it on ones, and assume that it leaves the elements in place."""
    Tracer.running.object(what)
    ones = [np.ones(each.shape, each.dtype) if memory_of(each) else each for each in arguments]
    result = function(*ones, **keywords)
    source = next((each for each in arguments if isinstance(each, Traced)), None)
    if source is not None and isinstance(result, np.ndarray) and result.shape == source.shape:
        return source.astype(result.dtype) if result.dtype.kind == "f" else result
    return result


def _blank(shape: Any, dtype: Any, contents: str, kind: type[Traced]) -> Any:
    """Return a traced array with `contents`, or a real one if its type cannot hold the buffer's values."""
    dtype = np.dtype(dtype)
    if dtype.kind != "f" and dtype != Tracer.running.dtype:
        return np.full(shape, 0, dtype)
    return allocate(shape, dtype, [Run(int(np.prod(shape)), 0, contents)], kind)


def _allocator(is_zero: bool) -> Callable[..., Any]:
    def allocator(shape: Any, dtype: Any = None, order: Any = "C", kind: type[Traced] = Traced, **others: Any) -> Any:
        contents = ZERO if is_zero else f"is never written after its allocation at {place_in(sys._getframe())}"
        return _blank(shape, dtype, contents, kind) if order != "F" else allocator(shape[::-1], dtype, kind=kind).T

    return allocator


def _like(allocator: Callable[..., Any]) -> Callable[..., Any]:
    def like(array: Traced, dtype: Any = None, order: Any = "K", subok: bool = True, shape: Any = None) -> Any:
        return allocator(array.shape if shape is None else shape, dtype or array.dtype, kind=type(array))

    return like


def _copyto(dst: Any, src: Any, casting: Any = None, where: Any = True) -> Any:
    if where is not True or not isinstance(dst, Traced):
        return NotImplemented
    dst[...] = src
    return dst


def _concatenate(arrays: Any, axis: Any = 0, out: Any = None, dtype: Any = None, casting: Any = None) -> Any:
    arrays = [each if memory_of(each) else np.asarray(each) for each in arrays]
    if axis not in (0, None, -arrays[0].ndim) or (axis is not None and len({each.shape[1:] for each in arrays}) > 1):
        return NotImplemented
    dtype = np.dtype(dtype or np.result_type(*arrays))
    runs = [run for each in arrays for run in runs_of(each, each.shape, dtype)]
    shape = -1 if axis is None else (sum(map(len, arrays)), *arrays[0].shape[1:])
    result = next(each for each in (*arrays, out) if isinstance(each, Traced))._new(shape, runs, dtype)
    return result if out is None else _copyto(out, result)


def _pad(array: Traced, pad_width: Any, mode: Any = "constant", constant_values: Any = 0, **others: Any) -> Any:
    if array.ndim != 1 or mode != "constant" or np.ndim(constant_values):
        return NotImplemented
    before, after = (np.full(width, constant_values, array.dtype) for width in np.resize(pad_width, 2))
    return _concatenate([before, array, after])


def _array(given: Any, dtype: Any = None, copy: Any = True, **others: Any) -> Any:
    array = _stacked(given)
    return array.astype(dtype or array.dtype, copy=bool(copy))


def _contiguous(given: Any, dtype: Any = None, **others: Any) -> Any:
    return _array(given, dtype, copy=isinstance(given, Traced) and not given.flags.c_contiguous)


FUNCTIONS: dict[str, Callable[..., Any]] = {
    "empty_like": _like(_allocator(False)),
    "zeros_like": _like(_allocator(True)),
    "copy": lambda array, *others, **keywords: array.copy(),
    "copyto": _copyto,
    "concatenate": _concatenate,
    "pad": _pad,
}


def _for_users(usual: Callable[..., Any], traced: Callable[..., Any], needs_traced: bool) -> Callable[..., Any]:
    """Return a function that is `traced` if the user's code calls it, with a traced array if it `needs_traced`."""

    @functools.wraps(usual)
    def function(*arguments: Any, **keywords: Any) -> Any:
        file = sys._getframe(1).f_code.co_filename
        if is_users_file(file) or file == modules.__file__:
            parts = arguments[0] if arguments and isinstance(arguments[0], list | tuple) else arguments[:1]
            if not needs_traced or any(isinstance(part, Traced) for part in parts):
                return traced(*arguments, **keywords)
        return usual(*arguments, **keywords)

    return function


@contextmanager
def following() -> Iterator[None]:
    """Within the block, those of NumPy's functions keep the trace too that do not ask an array's class."""
    conversions = {"array": _array, "asarray": functools.partial(_array, copy=False), "ascontiguousarray": _contiguous}
    conversions["sum"] = lambda given, *arguments, **keywords: _stacked(given).sum(*arguments, **keywords)
    traced: dict[str, Any] = {"empty": _allocator(False), "zeros": _allocator(True), **conversions}
    usual = {name: getattr(np, name) for name in traced}
    vars(np).update({name: _for_users(usual[name], traced[name], name in conversions) for name in traced})
    try:
        yield
    finally:
        vars(np).update(usual)


modules.ON_DEVICE[Traced] = TracedOnDevice
