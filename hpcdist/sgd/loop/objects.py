"""Look into the program's objects without changing them: what they contain, and whether a part saves them."""

from __future__ import annotations

import gc
import inspect
import itertools
import math
import sys
import weakref
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import cache
from itertools import chain, islice
from numbers import Number
from operator import length_hint
from types import FunctionType, GeneratorType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpcdist.checkpoint.nested import is_tensor
from hpcdist.sgd.loop.frames import callers, locals_of, stored_names
from hpcdist.sgd.loop.layers import is_module
from hpcdist.sgd.loop.samples import sample_of, sample_of_tensor, sample_of_unpickled
from hpcdist.sgd.loop.syntax import is_own_file
from hpcdist.sgd.optimizer import OWNERS
from hpcdist.sgd.parameters import originals_of
from hpcdist.sgd.sampler import DistributedSampler

PLAIN = (bool, int, float, complex, str, bytes, type(None), np.generic, datetime)
ITEMS = 64  # of a container within a variable
UNPICKLED = " (unpickled)"  # such arrays have their own digest, because that of 0.11.0 leaves them out
SAVED_ITEMS = 10_000  # of one within a part
SAVED_VALUES = 100_000  # within all parts


class Sample(NamedTuple):
    """The mark of an array whose values were read. Unlike the other marks, it is the same in each launch."""

    shape: tuple[int, ...]
    digest: str
    version: int = 0
    suffix: str = ""  # of its variable's key in `array_samples`
    is_float: bool = False


def mark_of_array(array: Any, is_variable: bool) -> object:
    """Return a value that differs once the array has changed: a `Sample` if its memory is safe to read."""
    is_float = any(kind in str(getattr(array, "dtype", "")) for kind in ("float", "complex"))
    if is_variable and is_tensor(array) and (sample := sample_of_tensor(array)) is not None:
        return Sample(tuple(array.shape), xxhash.xxh3_64_hexdigest(sample), array._version, is_float=is_float)
    if is_tensor(array):  # PyTorch cannot swap a tensor that has a weak reference, so this refers to its storage
        return _Identity(array.untyped_storage()), 0 if array.is_inference() else array._version
    if (sample := sample_of_unpickled(array)) is not None:
        return Sample(array.shape, xxhash.xxh3_64_hexdigest(sample), suffix=UNPICKLED, is_float=is_float)
    sample = sample_of(array)
    return (
        _Identity(array) if sample is None else Sample(array.shape, xxhash.xxh3_64_hexdigest(sample), is_float=is_float)
    )


class _Identity:
    """Equal for the same array, without comparing or keeping it."""

    def __init__(self, array: Any) -> None:
        self._array = weakref.ref(array)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self._array is other._array

    __hash__ = None  # type: ignore[assignment]


def items_of(value: Any) -> Iterable[tuple[Any, Any]] | None:
    """Return the items of a container, or the tensors of a PyTorch module."""
    if isinstance(value, dict):
        return [*islice(value.items(), ITEMS)]
    if isinstance(value, list | tuple | deque):
        return enumerate([*islice(value, ITEMS)])
    if isinstance(value, set):
        return ()
    return chain(value.named_parameters(), value.named_buffers()) if is_module(value) else None


def contains_arrays(value: Any, depth: int) -> bool:
    """Return whether `value` is an estimator, or has any `shapes_in` it."""
    return is_estimator(value) or any(shapes_in(value, depth))


def shapes_in(value: Any, depth: int) -> Iterator[tuple[int, ...]]:
    """Yield the shape of each array of several elements within `depth` containers."""
    if is_array(value):
        yield from [tuple(value.shape)] if math.prod(value.shape) > 1 else ()
    elif depth:
        for _, item in items_of(value) or ():
            yield from shapes_in(item, depth - 1)


def is_estimator(value: Any) -> bool:
    """Return whether `value` learns in steps and keeps the result in its attributes, as those of scikit-learn do."""
    return hasattr(type(value), "partial_fit") and has_attributes(value)


def is_saved_in(value: Any, ids: set[int]) -> bool:
    """Return whether `value`, or the memory that it views, is among the `reachable` objects `ids`."""
    return not isinstance(value, PLAIN) and (is_among(value, ids) or (is_array(value) and memory_of(value) in ids))


def has_only_saved(value: Any, ids: set[int], depth: int) -> bool:
    """Return whether `value` is saved, or is only a container of saved objects, such as a list of parameters."""
    items = items_of(value) if depth else None
    return is_saved_in(value, ids) or (
        items is not None and all(has_only_saved(each, ids, depth - 1) for _, each in items)
    )


def has_attributes(value: Any) -> bool:
    """Return whether `value` is an instance with a dict or slots, and no class, module or function."""
    kind: type = type(value)
    has_room = kind.__dictoffset__ or _slots(kind)
    return bool(has_room) and not (isinstance(value, type | ModuleType) or inspect.isroutine(value))


def attributes_of(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the name and the value of each attribute, in the object's dict or in a slot."""
    kind: type = type(value)
    yield from vars(value).items() if kind.__dictoffset__ else ()
    for name, slot in _slots(kind):
        with suppress(AttributeError):
            yield name, slot.__get__(value)


@cache
def _slots(kind: type) -> list[tuple[str, MemberDescriptorType]]:
    members = (vars(each).items() for each in kind.__mro__ if "__slots__" in vars(each))
    return [(name, each) for name, each in chain.from_iterable(members) if isinstance(each, MemberDescriptorType)]


def nonlocals_of(value: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield the variables that the program's own closure assigns, unless they belong to a running function."""
    if value.__closure__ and is_own_file(value.__code__.co_filename):
        visible = chain.from_iterable(each.f_code.co_cellvars + each.f_code.co_freevars for each in callers())
        assigned = stored_names(value.__code__, 0) - {*visible}
        cells = zip(value.__code__.co_freevars, value.__closure__, strict=True)
        yield from ((name, cell.cell_contents) for name, cell in cells if name in assigned)


def is_builtin_iterator(value: Any) -> bool:
    """Return whether `value` is a generator, or an iterator of a built-in type or of `itertools`."""
    return type(value).__module__ in ("builtins", "itertools") and isinstance(value, Iterator)


def position_of(iterator: Iterator[Any], depth: int) -> str:
    """Return a text that changes as an iterator advances, if it or a source within `depth` shows that."""
    if isinstance(iterator, GeneratorType):
        frame = iterator.gi_frame if is_own_file(iterator.gi_code.co_filename) else None
        return repr([each for each in locals_of(frame).values() if isinstance(each, Number)]) if frame else ""
    if type(iterator) is itertools.count:
        return repr(iterator)
    held = gc.get_referents(iterator) if depth else []
    if isinstance(iterator, zip | map):  # these keep their sources in a tuple
        held = [item for each in held if type(each) is tuple for item in each]
    sources = [position_of(each, depth - 1) for each in held if is_builtin_iterator(each)]
    return repr([length_hint(iterator), *sources, *(each for each in held if isinstance(each, Number))])


def is_among(value: Any, ids: set[int]) -> bool:
    """Return whether `value`, or the dict of its attributes, has one of these IDs."""
    has_dict = type(value).__dictoffset__ and has_attributes(value)
    return id(value) in ids or bool(has_dict and id(vars(value)) in ids)


def file_of(kind: type) -> str:
    """Return the source file of a class, or ""."""
    return getattr(sys.modules.get(kind.__module__), "__file__", None) or ""


def has_visible_state(value: Any) -> bool:
    """Return whether `value` is the program's own object, or offers to be saved, unlike a logger or a progress bar."""
    if not has_attributes(value):
        return False
    kind = type(value)
    is_own = kind.__module__ == "__main__" or is_own_file(file_of(kind))
    return is_own or hasattr(kind, "state_dict") or kind in (Namespace, SimpleNamespace)


def is_data(value: Any) -> bool:
    """Return whether `value` is a loader, a sampler or a data set. The check of the first batch covers those."""
    data = sys.modules.get("torch.utils.data")
    of_torch = (data.DataLoader, data.Sampler, data.Dataset) if data else ()
    return isinstance(value, (DistributedSampler, np.memmap, *of_torch))


def is_array(value: Any) -> bool:
    """Return whether `value` is an array of NumPy, CuPy, PyTorch or another library with DLPack."""
    return is_tensor(value) or hasattr(type(value), "__dlpack__")


def memory_of(array: Any) -> int:
    """Return a number that an array shares with its views."""
    if not is_tensor(array):
        base = getattr(array, "base", None)
        return id(array) if base is None else memory_of(base)
    try:
        return array.untyped_storage().data_ptr()
    except (RuntimeError, ValueError, NotImplementedError):  # it has no memory of its own
        return id(array)


def reachable(parts: Iterable[object]) -> set[int]:
    """Return the IDs of the objects that `parts` refer to, and the `memory_of` their arrays and gradients."""
    found: set[int] = set()
    pending: list[Any] = [*parts]
    for value in islice(pending, SAVED_VALUES):  # breadth first, as the list grows
        if type(value) in weakref.ProxyTypes or isinstance(value, PLAIN) or id(value) in found:
            continue
        found.add(id(value))
        if is_array(value):
            found.add(memory_of(value))
            pending += [value.grad] if is_tensor(value) and value.is_leaf else originals_of(value)
            pending.append(OWNERS.get(id(value)))
        elif isinstance(value, dict | list | tuple | deque) and len(pending) < SAVED_VALUES:
            pending += islice(value.values() if isinstance(value, dict) else value, SAVED_ITEMS)
        elif has_attributes(value) and not is_data(value) and type(value).__module__ != "logging":
            pending += [vars(value)] if type(value).__dictoffset__ else [each for _, each in attributes_of(value)]
    return found
