"""Describe nested state as JSON, and build it again. Nothing is pickled.

None, booleans, strings and ordinary numbers stand for themselves. Any other node is an object whose key names its kind,
such as {"tuple": [1, 2]}. docs/checkpoint-format.md lists the nodes.
"""

from __future__ import annotations

import io
import json
import math
import sys
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from importlib import import_module
from typing import Any, cast

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.migration import current_node

Node = Any

EXACT_INTEGERS = 1 << 53  # some JSON readers round integers of this size
MOST_LEVELS = 100  # of nested containers; saving and restoring recurse, several frames for each
COLLECTIONS: dict[str, type] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
BYTES: dict[str, type] = {kind.__name__: kind for kind in (bytes, bytearray)}
MAPPINGS: dict[str, Callable[..., Any]] = {
    **{kind.__name__: kind for kind in (dict, OrderedDict, Counter)},
    **{f"defaultdict[{kind.__name__}]": partial(defaultdict, kind) for kind in (int, float, list, dict, set)},
}
SUPPORTED = "dicts, lists, tuples, sets, None, numbers, strings, bytes, arrays and dense tensors"


class Unsupported(TypeError):
    """A value cannot be stored. The message is a noun phrase that describes it."""


def is_tensor(value: object) -> bool:
    """Return whether `value` is a PyTorch tensor, without importing PyTorch."""
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


def values_of(tensor: Any) -> NDArray:
    """Return a tensor as a NumPy array, which shares the memory of a contiguous tensor on the CPU.

    Dtypes that NumPy lacks, such as bfloat16, are viewed as unsigned integers.
    """
    torch = sys.modules["torch"]
    try:
        host = tensor.detach().cpu().resolve_conj().contiguous()
        is_odd = host.is_floating_point() and host.dtype not in (torch.float16, torch.float32, torch.float64)
        values: NDArray = (host.view(getattr(torch, f"uint{8 * host.itemsize}")) if is_odd else host).numpy()
    except (TypeError, RuntimeError) as error:
        raise Unsupported(f"a Tensor of {tensor.dtype} with layout {tensor.layout} on {tensor.device}") from error
    return values


# --- containers ---


def path_of(parent: str, key: object) -> str:
    """Return the name of a container's item, such as `optimizer/state`."""
    return f"{parent}/{key}" if parent else str(key)


def items_of(value: object) -> Mapping[Any, Any] | None:
    """Return the items of a container by key or index, or None for a leaf."""
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else None


def check_nesting(value: Any, path: str = "", unwrap: Callable[[Any], Any] = lambda item: item) -> None:
    """Raise ValueError if a container holds itself, or lies too deep. `unwrap` returns the content of an item."""

    def check(container: Any, path: str, above: tuple[int, ...]) -> None:
        if id(container) in above:
            raise ValueError(f"{path} cannot be saved: it is a container that holds itself")
        if len(above) >= MOST_LEVELS:
            raise ValueError(f"{path:.60}... cannot be saved: containers may be nested at most {MOST_LEVELS} deep")
        for key, item in (items_of(container) or {}).items():
            if isinstance(content := unwrap(item), list | tuple | deque | Mapping):
                check(content, path_of(path, key), (*above, id(container)))

    check(value, path, ())


def walk(value: Any, leaf: Callable[[str, Any], Node], path: str = "", takes_subclasses: bool = True) -> Node:
    """Return the node of `value`. `leaf` returns that of each leaf, given its path and its value.

    A container of a program's own class is described as its base class or, without `takes_subclasses`, is a leaf.
    """
    items = items_of(value)
    details = None if items is None else _details_of_class(value)
    if items is None or (details is None and not takes_subclasses):
        return leaf(path, value)
    nodes = [walk(item, leaf, path_of(path, key), takes_subclasses) for key, item in items.items()]
    if isinstance(value, Mapping):
        try:
            keys = [key if isinstance(key, str | int) else encode(key) for key in value]
        except Unsupported as error:
            raise Unsupported(f"{error}, as a key of {path or 'the state'}") from None
        return {"dict": [*map(list, zip(keys, nodes, strict=True))], **(details or {})}
    return {"tuple" if isinstance(value, tuple) else "list": nodes, **(details or {})}


def _details_of_class(container: Any) -> dict[str, Any] | None:
    """Return the entries of a node from which `rebuild` makes the class of `container`, or None if it cannot."""
    kind = type(container)
    if kind in (dict, list, tuple):
        return {}
    if kind in (OrderedDict, Counter) or (kind.__module__, kind.__name__) == ("torch", "Size"):
        return {"type": kind.__name__}
    if kind is defaultdict and container.default_factory in (int, float, list, dict, set):
        return {"type": f"defaultdict[{container.default_factory.__name__}]"}
    if kind is deque:
        return {"type": "deque", "maxlen": container.maxlen}
    if isinstance(container, tuple) and hasattr(container, "_fields"):
        return {"type": kind.__name__, "fields": [*container._fields]}
    return None


def children_of(node: Node) -> dict[Any, Node] | None:
    """Return the nodes below that of a container by key or index, or None for a leaf."""
    if not isinstance(node, dict):
        return None
    if "dict" in node:
        return {decode(key): child for key, child in node["dict"]}
    nodes = node.get("list", node.get("tuple"))
    return None if nodes is None else dict(enumerate(nodes))


def rebuild(node: Node, items: dict[Any, Any], like: Any = None) -> Any:
    """Return a new container of `items` for `node`. A named tuple gets the class of `like`, if that fits."""
    if "dict" in node:
        return MAPPINGS[node.get("type", "dict")](items)
    values = [*items.values()]
    if "list" in node:
        return deque(values, node["maxlen"]) if "maxlen" in node else values
    if (
        hasattr(like, "_fields")
        and len(like) == len(values)
        and tuple(node.get("fields", like._fields)) == like._fields
    ):
        return like._make(values)
    if "fields" in node:
        return _named_tuple(node["type"], node["fields"])(*values)
    return import_module("torch").Size(values) if node.get("type") == "Size" else tuple(values)


def _named_tuple(name: str, fields: list[str]) -> Any:
    """Return a stand-in for a program's class. It is pickled as a plain tuple, which loads without hpcdist."""
    kind = cast("Any", namedtuple(name, fields, rename=True))
    kind.__reduce__ = lambda self: (tuple, (tuple(self),))
    kind.__copy__ = lambda self: self
    kind.__deepcopy__ = lambda self, memo: kind(*deepcopy(tuple(self), memo))
    return kind


# --- values that are stored within the JSON ---


def encode(value: Any) -> Node:
    """Return a node that holds all of `value`, arrays included. Raises `Unsupported`."""
    return walk(value, lambda path, leaf: _encode_leaf(leaf), takes_subclasses=False)


def _encode_leaf(value: Any) -> Node:
    kind = type(value)  # not `isinstance`, because a subclass would come back as its base class
    if value is None or kind in (bool, str):
        return value
    if kind is int:
        return value if abs(value) < EXACT_INTEGERS else {"int": hex(value)}
    if kind is float:
        return value if math.isfinite(value) else {"float": repr(value)}
    if kind is complex:
        return {"complex": [encode(value.real), encode(value.imag)]}
    if kind in BYTES.values():
        return {kind.__name__: b64encode(value).decode()}
    if kind in (set, frozenset):  # sorted, because the order differs between processes
        return {kind.__name__: sorted(map(encode, value), key=json.dumps)}
    if kind is np.ndarray or isinstance(value, np.generic):
        return {"array" if kind is np.ndarray else "scalar": _packed(np.asarray(value))}
    if is_tensor(value):
        return {"tensor": {**_packed(values_of(value)), "torch": str(value.dtype).removeprefix("torch.")}}
    raise Unsupported(f"a value of type {kind.__name__}")


def decode(encoded: Node) -> Any:
    """Return the value that `encode` turned into `encoded`. A tensor is on the CPU, and has no gradient.

    Raises:
        ValueError: `encoded` names an unknown type.
    """
    if not isinstance(encoded, dict):
        return encoded
    encoded = current_node(encoded)
    if (children := children_of(encoded)) is not None:
        return rebuild(encoded, {key: decode(child) for key, child in children.items()})
    if "value" in encoded:
        return np.dtype(encoded["type"]).type(encoded["value"]) if "type" in encoded else encoded["value"]
    ((kind, content),) = encoded.items()
    if kind == "int":
        return int(content, 16)
    if kind == "float":
        return float(content)
    if kind == "complex":
        return complex(*map(decode, content))
    if kind in BYTES:
        return BYTES[kind](b64decode(content))
    if kind in COLLECTIONS:
        return COLLECTIONS[kind](map(decode, content))
    if kind in ("array", "scalar"):
        return unpacked(content) if kind == "array" else unpacked(content)[()]
    if kind == "tensor":
        torch = import_module("torch")
        return torch.from_numpy(unpacked(content)).view(getattr(torch, content["torch"]))
    raise ValueError(f"the stored state has a value of the unknown type {kind!r}")


def _packed(array: NDArray) -> dict[str, str]:
    if array.dtype.hasobject:
        raise Unsupported(f"a NumPy array of dtype {array.dtype}")
    is_odd = array.dtype.type.__module__ == ml_dtypes.__name__  # the .npy format has no name for bfloat16
    file = io.BytesIO()
    np.save(file, array.view(f"u{array.itemsize}") if is_odd else array, allow_pickle=False)
    return {"npy": b64encode(file.getvalue()).decode()} | ({"ml_dtypes": array.dtype.name} if is_odd else {})


def unpacked(content: dict[str, str]) -> NDArray:
    """Return the array in the node of an array, a scalar or a tensor."""
    array: NDArray = np.lib.format.read_array(io.BytesIO(b64decode(content["npy"])), allow_pickle=False)
    return array.view(getattr(ml_dtypes, content["ml_dtypes"])) if "ml_dtypes" in content else array
