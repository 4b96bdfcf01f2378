"""Apply NumPy functions to device arrays asynchronously, on the current stream."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from guarded import array as arrays
from guarded.streams import current

SCALARS = (bool, int, float, complex, np.generic)


def kinds(index: Any) -> list[str]:
    """Return the dtype kind of each array in an index, and "" for slices and integers, which produce views."""
    return [_kind(part) for part in (index if isinstance(index, tuple) else (index,))]


def _kind(part: Any) -> str:
    if part is None or part is Ellipsis or isinstance(part, slice):
        return ""
    if isinstance(part, (int, np.integer)) and not isinstance(part, bool):
        return ""
    return part.dtype.kind if isinstance(part, arrays.GuardedArray) else np.asarray(part).dtype.kind


def chosen(array: NDArray, index: Any) -> NDArray:
    """Return the elements that an index selects."""
    return array[index]


def spread(array: NDArray, shape: tuple[int, ...]) -> NDArray:
    """Broadcast an array to `shape` by the rules of assignment."""
    result = np.empty(shape, array.dtype)
    result[...] = array
    return result


def scatter(target: arrays.GuardedArray, index: Any, values: arrays.GuardedArray) -> None:
    """Assign to the elements that index arrays select, without touching the rest of the target."""
    if "b" not in kinds(index):
        shape, tried = _dummies((target, index))
        spread(_dummies(values), shape[tried].shape)
    place, at, numbers = unwrapped((target, index, values))
    keep = (target, index, values)
    current().submit(lambda keep=keep: place.__setitem__(at, numbers))


def mapped(value: Any, change: Callable[[arrays.GuardedArray], Any]) -> Any:
    """Apply `change` to every device array in nested tuples, lists and dictionaries."""
    if isinstance(value, arrays.GuardedArray):
        return change(value)
    if type(value) is dict:
        return {key: mapped(part, change) for key, part in value.items()}
    return type(value)(mapped(part, change) for part in value) if type(value) in (tuple, list) else value


def unwrapped(value: Any) -> Any:
    """Replace every device array in a nested structure with its hidden NumPy view."""
    return mapped(value, lambda array: array.hidden)


def _dummies(value: Any) -> Any:
    """Replace device arrays with zero-stride placeholders, used to infer the shape and dtype of a result."""
    return mapped(value, lambda array: np.broadcast_to(np.zeros((), array.dtype), array.shape))


def computed(
    function: Callable,
    args: tuple,
    options: dict[str, Any] | None = None,
    *,
    into: arrays.GuardedArray | None = None,
    sample: NDArray | None = None,
) -> arrays.GuardedArray:
    """Enqueue a NumPy function on the current stream and return its output array. Shape errors raise immediately.

    Args:
        function: A function that returns one array or scalar.
        args: Positional arguments, which may include device arrays.
        options: Keyword arguments, which may include device arrays.
        into: The output array. By default, a new one is allocated.
        sample: An array with the result's shape and dtype, for when these depend on the input values.
    """
    here = unwrapped((args, options or {}))
    if sample is None:
        tried = _dummies((args, options or {}))
        with np.errstate(all="ignore"):
            sample = np.asarray(function(*tried[0], **tried[1]))
    result = arrays.empty(sample.shape, sample.dtype) if into is None else into
    current().write(result.hidden, lambda: function(*here[0], **here[1]), keep=(args, options, result))
    return result


def computed_into(out: Any, function: Callable, args: tuple, options: dict[str, Any]) -> arrays.GuardedArray:
    """Like `computed`, for a function that takes `out`, which is a device array or None."""
    if out is None:
        return computed(function, args, options)
    if not isinstance(out, arrays.GuardedArray):
        raise unsupported(out)

    def function_into_copy(*args: Any, out: NDArray, **options: Any) -> Any:
        return function(*args, out=out.copy(), **options)

    return computed(function_into_copy, args, {**options, "out": out}, into=out)


def unsupported(value: Any) -> TypeError:
    """Return the error for an operand that is neither a device array nor a scalar."""
    return TypeError(f"a device array computes with device arrays and numbers, not with a {type(value).__name__}")
