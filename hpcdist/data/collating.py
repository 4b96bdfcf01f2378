"""Turn the samples of a user's data set into a batch: stack them, pad them, or call the user's collate function."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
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
    """A result of the user's collate function that is not a pair of arrays. It takes the place of x in a batch.

    Attributes:
        samples: Number of samples in the batch.
        inputs: The module's keyword arguments as a mapping, or its positional arguments as a tuple.
        target: The target for the loss, or None.
    """

    samples: int
    inputs: Mapping[str, Any] | tuple[Any, ...]
    target: Any = None

    def __len__(self) -> int:
        return self.samples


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
    if TOKENS in first and MASK not in first and len({each[TOKENS].shape for each in samples}) > 1:
        samples = [each | {MASK: np.ones(each[TOKENS].shape, np.int64)} for each in samples]
    pad = pad or TOKENS in first
    fields = {key: _joined(key, [each[key] for each in samples], pad, key == LABELS) for key in samples[0]}
    x = np.empty(len(samples), [(key, each.dtype, each.shape[1:]) for key, each in fields.items()])
    for key, each in fields.items():
        x[key] = each
    return x, fields.get(LABELS, np.empty((len(x), 0), np.int64))


def _joined(name: str, arrays: Sequence[NDArray], pad: bool, is_target: bool = False) -> NDArray:
    shapes = list(dict.fromkeys(each.shape for each in arrays))
    if len(shapes) == 1:
        return np.stack(arrays)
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
        raise ValueError(f"a sample must be numbers in the form (x, y), x or a dict, got ({found}); or {COLLATE}")
    return parts[0], parts[1] if len(parts) == 2 else np.empty(0, np.int64)


def _array(value: Any) -> NDArray:
    try:
        return np.asarray(as_numpy(value) if hasattr(value, "detach") else value)
    except (ValueError, TypeError):  # such as a list of lists of different lengths
        raise ValueError(f"{value!r:.80} is not an array; {COLLATE}") from None


def _is_numeric(array: NDArray) -> bool:
    return array.dtype.kind in "biufc" or array.dtype.name == "bfloat16"
