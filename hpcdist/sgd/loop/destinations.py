"""Restore state exactly as it was saved, whatever the program's objects hold at the moment."""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Container, Mapping, MutableMapping, Sequence
from copy import copy
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np

from hpcdist.checkpoint import nested
from hpcdist.checkpoint.finite import memory_of
from hpcdist.checkpoint.host import in_host, writable
from hpcdist.checkpoint.layout import ArrayEntry
from hpcdist.checkpoint.nested import Node, is_tensor, items_of, values_of
from hpcdist.checkpoint.state_dicts import Destinations, Pending, describe_array, inner
from hpcdist.device.transfers import restore_into

KEY = "key:"  # begins the type of a JAX key, and is followed by its implementation
FUNCTION = "function"  # the key of a node that has only a function's name; the script creates the function itself


def function_name(value: object) -> str | None:
    """Return the name of a function or a class, or None for any other value."""
    while isinstance(value, partial):
        value = value.func
    is_function = inspect.isroutine(value) or isinstance(value, type | np.ufunc)
    return getattr(value, "__name__", "") if is_function else None


class ExactDestinations(Destinations):
    """Destinations that follow the checkpoint: an array is filled in place if it fits, and is replaced otherwise.

    Args:
        into: The state of each part to restore. Of two parts that share an array, the first one keeps it.
        outlines: See `Destinations`.
        entries: See `Destinations`.
        rank: See `Destinations`.
        plain: The parts whose containers are the program's own, and are filled in place. The others get copies,
            because `load_state_dict` may clear a container before it reads the new one.
        kept: The state of the parts that are not restored, and must not change.

    Attributes:
        other_functions: The stored name of each function that the script does not have in its place, by path.
        replaced: The program's own arrays that cannot hold the stored ones, by path.
    """

    def __init__(
        self,
        into: dict[str, Any],
        outlines: Mapping[str, Any],
        entries: Mapping[str, ArrayEntry],
        rank: int,
        plain: Container[str],
        kept: Sequence[Any],
    ) -> None:
        self._addresses: dict[int, Any] = {memory_of(inner(value)): inner(value) for value in _members(kept)}
        self._in_place = {id(value) for name in into if name in plain for value in _members(into[name])}
        self._in_place -= {id(value) for value in _members(kept)}
        self.other_functions: dict[str, str] = {}
        self.replaced: dict[str, Any] = {}
        super().__init__(into, outlines, entries, rank)

    def _merged(self, path: str, value: Any, node: Node) -> Pending:
        if not (isinstance(node, dict) and FUNCTION in node):
            return super()._merged(path, value, node)
        if function_name(value) != node[FUNCTION]:
            self.other_functions[path] = node[FUNCTION]
        return lambda: value

    def _own_items(self, path: str, value: Any, node: Node, children: Mapping[Any, Node]) -> Mapping[Any, Any]:
        return {key: item for key, item in (items_of(value) or {}).items() if key in children}

    def _container(self, value: Any, node: Node, items: dict[Any, Any]) -> Any:
        rebuilt = nested.rebuild(node, items, like=value)
        is_in_place = id(value) in self._in_place
        self._in_place.discard(id(value))  # if the state holds it twice, the stored ones may differ
        if is_in_place and isinstance(value, list | deque) and isinstance(value, type(rebuilt)):
            value.clear()
            value.extend(rebuilt)
            return value
        if "dict" not in node or not isinstance(value, MutableMapping):
            return rebuilt
        if "type" in node and not isinstance(value, type(rebuilt)):
            return rebuilt
        mapping = value if is_in_place else copy(value)  # a module's state dict has its versions in an attribute
        mapping.clear()
        for key, item in items.items():
            mapping[key] = item
        return mapping

    def _array(self, path: str, value: Any, node: Node) -> Pending:
        if node["array"] not in self._entries or value is not inner(value) or hasattr(value, "placements"):
            return super()._array(path, value, node)
        node = {**node, "whole": True}  # what FSDP2 has saved can continue without it
        if "type" in node:
            return self._viewed(path, value, node)
        fits = _fits(value, node, self._entries[node["array"]])
        if not fits and memory_of(value) and id(value) in self._in_place and value is not self._into.get(path):
            self.replaced[path] = value
        earlier: Any = self._addresses.get(memory_of(value))  # the longest array so far that begins there
        is_first = fits and earlier is None
        is_longer = fits and not is_first and not is_tensor(value) and value.nbytes > earlier.nbytes
        if is_first or is_longer:
            self._addresses[memory_of(value)] = value
        if is_first and (is_tensor(value) or writable(value)):
            return self._filled(node, value)
        stored = self._created(node)
        is_part = isinstance(value, np.ndarray) and value is self._into.get(path)  # it may be read-only
        is_alike = fits or (is_part and (value.shape, value.dtype) == (stored.shape, stored.dtype))
        self._filled(node, stored)

        def result() -> Any:
            if is_first:
                restore_into(value, stored)
            elif is_longer:
                _restore_around(earlier, value, stored)
            return value if is_alike and _bytes_of(value) == _bytes_of(stored) else _placed(stored, node)

        return result

    def _viewed(self, path: str, value: Any, node: Node) -> Pending:
        """Plan the restore of an array that is stored as unsigned integers."""
        kind = node.pop("type")
        is_alike = memory_of(value) and str(value.dtype) == kind
        bits = value.view(f"u{value.itemsize}") if is_alike else None
        pending = self._array(path, bits, node)
        if kind.startswith(KEY):
            return lambda: import_module("jax.random").wrap_key_data(pending(), impl=kind.removeprefix(KEY))

        def result() -> Any:
            stored = pending()
            was_filled_in_place = stored is bits
            return value if was_filled_in_place else stored.view(np.dtype(kind))

        return result


def _members(value: Any) -> list[Any]:
    """Return a value, and all containers and leaves below it."""
    return [value, *(member for item in (items_of(value) or {}).values() for member in _members(item))]


def _fits(value: Any, node: Node, entry: ArrayEntry) -> bool:
    """Return whether `value` is a mutable array that can hold the stored one."""
    if not memory_of(value) or tuple(value.shape) != entry.shape:
        return False
    if is_tensor(value):
        return describe_array(value)["torch"] == node.get("torch") and 0 not in value.stride()
    is_read_only = isinstance(value, np.ndarray) and not value.flags.writeable
    return value.dtype.str == entry.dtype and "torch" not in node and node.get("on") != "jax" and not is_read_only


def _restore_around(view: Any, array: Any, stored: Any) -> None:
    """Fill `array` with `stored`, unless that changes `view`, which shares its memory and has been restored."""
    expected = _bytes_of(view)
    before = array.copy()
    restore_into(array, stored)
    if _bytes_of(view) != expected:
        restore_into(array, before)


def _bytes_of(array: Any) -> bytes:
    return (values_of(array) if is_tensor(array) else in_host(array)).tobytes()


def _placed(array: Any, node: Node) -> Any:
    """Return a restored host array in the library, on the kind of device and in the order that it had."""
    place = node.get("on")
    if place == "cuda":
        return array.cuda() if import_module("torch").cuda.is_available() else array
    if is_tensor(array):
        return array
    if place == "jax":
        return import_module("jax.numpy").asarray(array)
    order = node.get("order", [*range(array.ndim)])
    library = import_module("cupy") if place == "cupy" else np
    return library.asarray(array.transpose(order), order="C").transpose(np.argsort(order).tolist())
