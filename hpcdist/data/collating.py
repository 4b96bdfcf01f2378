"""Turn the samples of a user's data set into a batch: stack them, pad them, or call the user's collate function."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.host_arrays import as_numpy

LABELS, TOKENS, MASK = "labels", "input_ids", "attention_mask"  # keys of a dict sample, as in Transformers
IGNORED = -100  # a label that does not count, as in PyTorch and Transformers
STACK = "stack"  # the value of --eval-collate for no collate function
COLLATE = "give --collate FILE.py:FUNCTION, which builds a batch from a list of samples"

Fields = dict[str, NDArray]


@dataclass(frozen=True)
class Collated:
    """A batch of nested samples, or from a collate function, that is not a pair of arrays. It takes the place of x.

    Attributes:
        samples: Number of samples in the batch.
        inputs: The module's keyword arguments as a mapping, or its positional arguments as a tuple.
        target: The target for the loss, or None.
        is_stacked: Whether hpcdist has built the batch. Its arrays then stand for tensors.
    """

    samples: int
    inputs: Mapping[str, Any] | tuple[Any, ...]
    target: Any = None
    is_stacked: bool = False

    def __len__(self) -> int:
        return self.samples

    def parts(self, convert: Callable[[NDArray], Any]) -> tuple[Any, Any]:
        """Return the inputs and the target, with `convert` applied to the arrays that hpcdist has stacked."""
        if not self.is_stacked:
            return self.inputs, self.target
        return _mapped(convert, self.inputs), _mapped(convert, self.target)


def from_collated(batch: Any, samples: int) -> tuple[Any, NDArray]:
    """Return (x, y) for what a collate function returned: a dict, x alone, or the inputs followed by the target."""
    *inputs, target = batch if isinstance(batch, tuple | list) and len(batch) > 1 else (batch, None)
    no_target = np.empty((samples, 0), np.int64)
    if len(inputs) == 1 and isinstance(inputs[0], Mapping):
        return Collated(samples, inputs[0], target), no_target
    x, y = as_numpy(inputs[0]), no_target if target is None else as_numpy(target)
    if len(inputs) == 1 and isinstance(x, np.ndarray) and isinstance(y, np.ndarray) and x.shape[:1] == (samples,):
        return x, y
    return Collated(samples, tuple(inputs), target), no_target


def arrays_in(value: Any) -> Iterator[NDArray]:
    """Yield the arrays and tensors in a batch, or in a part of one."""
    if isinstance(value, Collated):
        value = value.inputs, value.target
    if isinstance(value, Mapping | tuple | list):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from arrays_in(each)
    elif isinstance(array := as_numpy(value), np.ndarray) and not array.dtype.hasobject:
        yield array


def is_flat(sample: Any) -> bool:
    """Return whether `stacked` takes samples of this form. The others need `nested`."""
    try:
        if isinstance(sample, Mapping):
            return all(isinstance(key, str) for key in _fields(sample))
        _pair(sample)
    except ValueError:
        return False
    return True


def inner_parts(sample: Any) -> set[Any]:
    """Return the keys or places where a flat sample has a dict, which `stacked` leaves out, or parts that it joins."""
    parts = sample.items() if isinstance(sample, Mapping) else enumerate(sample) if _is_sequence(sample) else ()
    return {
        key
        for key, part in parts
        if isinstance(part, Mapping | tuple)
        or (isinstance(part, list) and any(hasattr(each, "shape") for each in part))
    }


def nested(samples: Sequence[Any], pad: bool = False) -> tuple[Any, NDArray]:
    """Stack each part of nested samples as PyTorch's `default_collate` does. A sequence ends with the target.

    Raises:
        ValueError: The samples differ in form, or a part is neither numbers nor text.
    """
    if _is_sequence(samples[0]) and len(samples[0]):
        columns = _columns("sample", samples)
        targets = columns.pop() if len(columns) > 1 else None
        inputs = [_stacked_part(f"sample[{place}]", column, pad) for place, column in enumerate(columns)]
        target = _stacked_part("the target", targets, pad, is_target=True) if targets else None
    else:
        inputs = [_stacked_part("sample", samples, pad)]
        target = None
    arguments = inputs[0] if len(inputs) == 1 and isinstance(inputs[0], Mapping) else tuple(inputs)
    return Collated(len(samples), arguments, target, is_stacked=True), np.empty((len(samples), 0), np.int64)


def _stacked_part(name: str, values: Sequence[Any], pad: bool, is_target: bool = False) -> Any:
    """Stack the values that the part `name` has in the samples of a batch."""
    first = values[0]
    if isinstance(first, str | bytes):
        return values
    if isinstance(first, Mapping):
        if not all(isinstance(each, Mapping) and each.keys() >= first.keys() for each in values):
            raise ValueError(f"{name} has the keys {[*first]} in one sample but not in another; {COLLATE}")
        pad = pad or TOKENS in first
        values = _with_masks(values)
        entries = {
            key: _stacked_part(f"{name}[{key!r}]", [each[key] for each in values], pad, is_target or key == LABELS)
            for key in values[0]
        }
        return _like_mapping(first, entries)
    is_padded_list = pad and isinstance(first, list) and all(isinstance(each, int | float) for each in first)
    if _is_sequence(first) and not is_padded_list:
        columns = enumerate(_columns(name, values))
        parts = [_stacked_part(f"{name}[{place}]", column, pad, is_target) for place, column in columns]
        return first._make(parts) if hasattr(first, "_make") else parts
    arrays = [*map(_array, values)]
    for value, array in zip(values, arrays, strict=True):
        if not _is_numeric(array):
            raise ValueError(f"{name} is a {type(value).__name__}, which is neither numbers nor text; {COLLATE}")
    return _joined(name, arrays, pad, is_target)


def _is_sequence(value: Any) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str | bytes)


def _columns(name: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
    if not all(_is_sequence(each) and len(each) == len(values[0]) for each in values):
        raise ValueError(f"{name} has {len(values[0])} parts in one sample but not in another; {COLLATE}")
    return [*zip(*values, strict=True)]


def _like_mapping(original: Mapping[Any, Any], entries: dict[Any, Any]) -> Mapping[Any, Any]:
    """Return `entries` in the class of `original` if a copy of that is known to have its own contents."""
    if not isinstance(original, dict | UserDict):
        return entries
    mapping = copy(original)
    mapping.update(entries)
    return mapping


def _mapped(convert: Callable[[NDArray], Any], value: Any) -> Any:
    if isinstance(value, Mapping):
        return _like_mapping(value, {key: _mapped(convert, each) for key, each in value.items()})
    if isinstance(value, tuple | list):
        return getattr(value, "_make", type(value))([_mapped(convert, each) for each in value])
    return convert(value) if isinstance(value, np.ndarray) else value


def _with_masks(samples: Sequence[Any]) -> list[Any]:
    """Give dicts of tokens an attention mask if they need padding and have none."""
    if TOKENS in samples[0] and MASK not in samples[0] and len({np.shape(each[TOKENS]) for each in samples}) > 1:
        return [{**each, MASK: np.ones(np.shape(each[TOKENS]), np.int64)} for each in samples]
    return [*samples]


def stacked(samples: Sequence[Any], pad: bool = False) -> tuple[NDArray, NDArray]:
    """Stack samples of the form (x, y), x or a dict. Dicts give a structured x, and no targets a y of shape [n, 0].

    Args:
        samples: At least one sample.
        pad: Whether to pad samples of different shapes at their ends. Dicts of tokens are always padded.

    Raises:
        ValueError: The samples are not numbers in such a form, or differ in a way that padding does not cover.
    """
    if isinstance(samples[0], Mapping):
        return _stacked_dicts([_fields(each) for each in samples], pad)
    x, y = zip(*map(_pair, samples), strict=True)
    if pad and not y[0].size and x[0].ndim == 1 and x[0].dtype.kind in "iu":  # the loss needs to know the padding
        return _stacked_dicts([{TOKENS: each} for each in x], pad)
    return _joined("x", x, pad), _joined("y", y, pad, is_target=True)


def _stacked_dicts(samples: list[Fields], pad: bool) -> tuple[NDArray, NDArray]:
    first = samples[0]
    if other := next((each for each in samples if each.keys() != first.keys()), None):
        raise ValueError(f"one sample has the keys {[*first]} and another {[*other]}; {COLLATE}")
    samples = _with_masks(samples)
    pad = pad or TOKENS in first
    fields = {key: _joined(key, [each[key] for each in samples], pad, key == LABELS) for key in samples[0]}
    x = np.empty(len(samples), [(key, each.dtype, each.shape[1:]) for key, each in fields.items()])
    for key, each in fields.items():
        x[key] = each
    return x, fields.get(LABELS, np.empty((len(x), 0), np.int64))


def _joined(name: str, arrays: Sequence[NDArray], pad: bool, is_target: bool = False) -> NDArray:
    shapes = list(dict.fromkeys(each.shape for each in arrays))
    if len(shapes) == 1:
        return np.array(arrays, np.result_type(*{each.dtype for each in arrays}))  # `np.stack` is slower
    differ = f"{name} has shape {list(shapes[0])} in one sample and {list(shapes[1])} in another"
    if len({*map(len, shapes)}) > 1 or (is_target and arrays[0].dtype.kind not in "iu"):
        raise ValueError(f"{differ}; {COLLATE}")
    if not pad:
        raise ValueError(f"{differ}; add --collate pad, or {COLLATE}")
    return padded(arrays, IGNORED if is_target else 0)


def padded(arrays: Sequence[NDArray], value: float) -> NDArray:
    """Stack arrays with the same number of axes, after extending each axis to its longest with `value`."""
    dtype = np.result_type(*{each.dtype for each in arrays if each.size} or [arrays[0].dtype])
    shape = np.max([each.shape for each in arrays], axis=0)
    joined = np.full((len(arrays), *shape), value, np.result_type(dtype, np.int8) if value < 0 else dtype)
    for place, each in zip(joined, arrays, strict=True):
        place[tuple(map(slice, each.shape))] = each
    return joined


def _fields(sample: Any) -> Fields:
    if not isinstance(sample, Mapping):
        raise ValueError(f"one sample is a dict and another is {sample!r:.80}; {COLLATE}")
    fields = {LABELS if key == "label" else key: _array(each) for key, each in sample.items() if each is not None}
    return {key: each for key, each in fields.items() if _is_numeric(each)}  # drops the raw text


def _pair(sample: Any) -> tuple[NDArray, NDArray]:
    is_pair = isinstance(sample, tuple) or (isinstance(sample, list) and bool(sample) and np.ndim(sample[0]) > 0)
    parts = [_array(each) for each in (sample if is_pair else [sample])]
    if len(parts) not in (1, 2) or not all(map(_is_numeric, parts)):
        found = ", ".join(type(each).__name__ for each in (sample if is_pair else [sample]))
        raise ValueError(f"the first sample is numbers in the form (x, y) or x, but another is ({found}); {COLLATE}")
    return parts[0], parts[1] if len(parts) == 2 else np.empty(0, np.int64)


def _array(value: Any) -> NDArray:
    try:
        return np.asarray(as_numpy(value) if hasattr(value, "detach") else value)
    except (ValueError, TypeError, KeyError, RuntimeError):  # such as a list of lists of different lengths
        raise ValueError(f"{value!r:.80} is not an array; {COLLATE}") from None


def _is_numeric(array: NDArray) -> bool:
    return array.dtype.kind in "biufc" or array.dtype.name == "bfloat16"
