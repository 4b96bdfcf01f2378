"""The values of a PyTorch module's `get_extra_state()` as JSON, for the metadata of a checkpoint. Nothing is pickled.

None, booleans, strings and ordinary numbers stand for themselves. Any other value is an object with one key, which
names its type, such as {"tuple": [1, 2]}.
"""

from __future__ import annotations

import io
import json
import math
from base64 import b64decode, b64encode
from collections import OrderedDict
from collections.abc import Mapping
from importlib import import_module
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.state_dicts import is_tensor, values_of

EXTRA_STATE = "extra_state"  # key in a checkpoint's metadata: {state dict key: encoded value}
UNSAVED = "unsaved_extra_state"  # key in a checkpoint's metadata: the state dict keys whose values it lacks
EXACT_INTEGERS = 1 << 53  # some JSON readers round integers of this size
COLLECTIONS: dict[str, type] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
MAPPINGS: dict[str, type] = {kind.__name__: kind for kind in (dict, OrderedDict)}
BYTES: dict[str, type] = {kind.__name__: kind for kind in (bytes, bytearray)}


def encode(value: Any) -> Any:
    """Return `value` in a form that `json.dumps` accepts, and from which `decode` restores it exactly.

    A tensor is restored on the CPU, without its gradient.

    Raises:
        ValueError: `value` contains a type other than dict, list, tuple, set, None, numbers, str, bytes, NumPy arrays
            and scalars, and dense tensors.
    """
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
    if kind in MAPPINGS.values():
        return {kind.__name__: [[encode(key), encode(each)] for key, each in value.items()]}
    if kind in COLLECTIONS.values():
        items = [*map(encode, value)]  # a set is sorted, because its order differs between processes
        return {kind.__name__: items if kind in (list, tuple) else sorted(items, key=json.dumps)}
    if kind is np.ndarray or isinstance(value, np.generic):
        return {"array" if kind is np.ndarray else "scalar": _packed(np.asarray(value))}
    if is_tensor(value):
        return {"tensor": _packed_tensor(value)}
    if (kind.__module__, kind.__name__) == ("torch", "Size"):
        return {"Size": [*value]}
    raise _unsupported(f"a value of type {kind.__name__}")


def encode_supported(state: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the encoded form of the values in `state` that `encode` supports, and a warning for each other one."""
    encoded = {}
    warnings = []
    for key, value in state.items():
        try:
            encoded[key] = encode(value)
        except (ValueError, RecursionError) as error:
            reason = error if isinstance(error, ValueError) else _unsupported("a container that holds itself")
            warnings.append(
                f"warning: {key} is neither saved nor copied between ranks, so a resumed run starts with its initial "
                f"value: {reason}"
            )
    return encoded, warnings


def unsaved_warnings(metadata: Mapping[str, Any]) -> list[str]:
    """Return a warning for each value of the extra state that a checkpoint with this `metadata` could not store."""
    return [f"warning: the checkpoint lacks {key}, which could not be saved" for key in metadata.get(UNSAVED, ())]


def decode(encoded: Any) -> Any:
    """Return the value that `encode` turned into `encoded`.

    Raises:
        ValueError: `encoded` names an unknown type.
    """
    if not isinstance(encoded, dict):
        return encoded
    ((kind, content),) = encoded.items()
    if kind == "int":
        return int(content, 16)
    if kind == "float":
        return float(content)
    if kind == "complex":
        return complex(*map(decode, content))
    if kind in BYTES:
        return BYTES[kind](b64decode(content))
    if kind in MAPPINGS:
        return MAPPINGS[kind]((decode(key), decode(each)) for key, each in content)
    if kind in COLLECTIONS:
        return COLLECTIONS[kind](map(decode, content))
    if kind in ("array", "scalar"):
        return _unpacked(content) if kind == "array" else _unpacked(content)[()]
    if kind == "tensor":
        torch = import_module("torch")
        return torch.from_numpy(_unpacked(content)).view(getattr(torch, content["torch"]))
    if kind == "Size":
        return import_module("torch").Size(content)
    raise ValueError(f"the stored extra state has a value of the unknown type {kind!r}")


def tensor_in(encoded: Any) -> tuple[NDArray, str] | None:
    """Return the bits and the PyTorch dtype of an encoded tensor, or None for another value. Needs no PyTorch."""
    content = encoded.get("tensor") if isinstance(encoded, dict) else None
    return (_unpacked(content), content["torch"]) if content else None


def _packed_tensor(tensor: Any) -> dict[str, str]:
    try:
        return {**_packed(values_of(tensor)), "torch": str(tensor.dtype).removeprefix("torch.")}
    except (TypeError, RuntimeError) as error:
        raise _unsupported(f"a Tensor of {tensor.dtype} with layout {tensor.layout} on {tensor.device}") from error


def _packed(array: NDArray) -> dict[str, str]:
    if array.dtype.hasobject:
        raise _unsupported(f"a NumPy array of dtype {array.dtype}")
    is_odd = array.dtype.type.__module__ == ml_dtypes.__name__  # the .npy format has no name for bfloat16
    file = io.BytesIO()
    np.save(file, array.view(f"u{array.itemsize}") if is_odd else array, allow_pickle=False)
    return {"npy": b64encode(file.getvalue()).decode()} | ({"ml_dtypes": array.dtype.name} if is_odd else {})


def _unpacked(content: dict[str, str]) -> NDArray:
    array: NDArray = np.lib.format.read_array(io.BytesIO(b64decode(content["npy"])), allow_pickle=False)
    return array.view(getattr(ml_dtypes, content["ml_dtypes"])) if "ml_dtypes" in content else array


def _unsupported(what: str) -> ValueError:
    return ValueError(
        f"{what} cannot be saved as extra state; use dicts, lists, tuples, sets, None, numbers, strings, bytes, "
        "NumPy arrays and dense tensors"
    )
