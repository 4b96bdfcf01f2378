"""The values of a PyTorch module's `get_extra_state()` as JSON, for the metadata of a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from numpy.typing import NDArray

from hpcdist.checkpoint import nested
from hpcdist.checkpoint.nested import BYTES, COLLECTIONS, EXACT_INTEGERS, MAPPINGS, decode

__all__ = ["BYTES", "COLLECTIONS", "EXACT_INTEGERS", "MAPPINGS", "decode", "encode"]
__all__ += ["EXTRA_STATE", "UNSAVED", "encode_all", "encode_supported", "tensor_in", "unsaved_warnings"]

EXTRA_STATE = "extra_state"  # key in a checkpoint's metadata: {state dict key: encoded value}
UNSAVED = "unsaved_extra_state"  # key in a checkpoint's metadata: the state dict keys whose values it lacks


def encode(value: Any) -> Any:
    """Return `value` in a form that `json.dumps` accepts, and from which `decode` restores it exactly.

    A tensor is restored on the CPU, without its gradient.

    Raises:
        ValueError: `value` contains a type other than dict, list, tuple, set, None, numbers, str, bytes, NumPy arrays
            and scalars, and dense tensors.
    """
    try:
        return nested.encode(value)
    except nested.Unsupported as error:
        raise _unsupported(str(error)) from error


def encode_all(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the encoded form of each value in `state`, or raise ValueError with the key of an unsupported one."""
    encoded = {}
    for key, value in state.items():
        try:
            nested.check_nesting(value, key)
            encoded[key] = encode(value)
        except ValueError as error:
            raise ValueError(f"{key}: {error}; change what get_extra_state() returns") from error
    return encoded


def encode_supported(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the encoded form of the values that `encode_all` takes, to save a run that another value has stopped."""
    encoded: dict[str, Any] = {}
    for key, value in state.items():
        with suppress(ValueError):
            encoded |= encode_all({key: value})
    return encoded


def unsaved_warnings(metadata: Mapping[str, Any]) -> list[str]:
    """Return a warning for each value of the extra state that a checkpoint with this `metadata` could not store."""
    return [f"warning: the checkpoint lacks {key}, which could not be saved" for key in metadata.get(UNSAVED, ())]


def tensor_in(encoded: Any) -> tuple[NDArray, str] | None:
    """Return the bits and the PyTorch dtype of an encoded tensor, or None for another value. Needs no PyTorch."""
    content = encoded.get("tensor") if isinstance(encoded, dict) else None
    return (nested.unpacked(content), content["torch"]) if content else None


def _unsupported(what: str) -> ValueError:
    return ValueError(f"{what} cannot be saved as extra state; use {nested.SUPPORTED}")
