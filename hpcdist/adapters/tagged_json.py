"""JSON for the Python objects that ranks exchange over a process group, whose peers PyTorch does not authenticate.

A scalar stands for itself, and any other value is a list that begins with its kind. Decoding imports nothing and calls
no constructor that the data names.
"""

from __future__ import annotations

import json
import sys
from dataclasses import fields, is_dataclass
from typing import Any

from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import Failure

CONTAINERS = {kind.__name__: kind for kind in (list, tuple, set, frozenset, dict)}


def dumps(value: Any) -> bytes:
    """Encode scalars, bytes, containers, a `Failure`, and hpcdist's named tuples and dataclasses."""
    return json.dumps(_tagged(value)).encode()


def loads(content: bytes | bytearray) -> Any:
    """Decode the result of `dumps`. Raise ValueError if it is not JSON or names another class."""
    return _untagged(json.loads(content))


def _tagged(value: Any) -> Any:
    kind = type(value)
    if kind is Failure:
        return ["failure", str(value), _tagged(vars(value))]
    if value is None or isinstance(value, int | float | str):
        return value
    if kind is bytes:
        return ["bytes", value.hex()]
    if kind in CONTAINERS.values():
        return [kind.__name__, *map(_tagged, value.items() if kind is dict else value)]
    if isinstance(value, type):
        return ["class", value.__module__, value.__name__]
    if is_dataclass(value):
        return ["dataclass", _tagged(kind), *(_tagged(getattr(value, field.name)) for field in fields(value))]
    if isinstance(value, tuple):
        return ["named tuple", _tagged(kind), *map(_tagged, value)]
    if hasattr(value, "__index__"):  # one of NumPy's integers
        return int(value)
    raise TypeError(f"cannot send a {kind.__name__} as JSON")


def _untagged(tagged: Any) -> Any:
    if not isinstance(tagged, list):
        return tagged
    match tagged[0], *map(_untagged, tagged[1:]):
        case "bytes", digits:
            return bytes.fromhex(digits)
        case "failure", text, attributes:
            failure = Failure(text)
            vars(failure).update(attributes)
            return failure
        case "class", module, name:
            return _known_class(module, name)
        case "dataclass", type() as kind, *values:
            record: Any = object.__new__(kind)
            for field, value in zip(fields(record), values, strict=True):
                object.__setattr__(record, field.name, value)
            return record
        case "named tuple", type() as kind, *values:
            return tuple.__new__(kind, values)
        case str() as name, *values if name in CONTAINERS:
            return CONTAINERS[name](values)
    raise ValueError(f"a rank has sent a value of an unknown kind: {tagged!r:.80}")


def _known_class(module: str, name: str) -> type:
    kind = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if isinstance(kind, type) and kind.__module__.startswith("hpcdist.") and _is_record(kind):
        return kind
    raise ValueError(f"a rank has sent a {module}.{name}, which is not one of hpcdist's records")


def _is_record(kind: type) -> bool:
    return issubclass(kind, tuple | AgreedError) or is_dataclass(kind)  # a `Failure` names the class of its error
