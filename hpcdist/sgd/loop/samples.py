"""Read a bounded sample of the program's arrays and strings, and only of memory that cannot have been freed."""

from __future__ import annotations

import sys
import weakref
from typing import Any

import numpy as np

NBYTES = 16 << 10  # of a sample
OWNED_BY_CUPY = ("Memory", "PooledMemory", "ManagedMemory", "MemoryAsync")

# PyTorch's own storages are resizable, but only until NumPy has seen them.
_owned_by_torch: weakref.WeakSet[Any] = weakref.WeakSet()


def sample_of(array: Any) -> bytes | None:
    """Return some elements of an array whose memory NumPy or CuPy owns, or None for any other."""
    if isinstance(array, np.ndarray):
        return _elements(array) if _owner(array).flags.owndata else None
    cupy = sys.modules.get("cupy")
    if not (cupy and type(array) is cupy.ndarray and type(array.data.mem).__name__ in OWNED_BY_CUPY):
        return None
    dense = array.T if array.flags.f_contiguous else array
    if not dense.flags.c_contiguous or array.data.device_id != cupy.cuda.runtime.getDevice():
        return None
    return bytes(dense.reshape(-1)[:: _stride(array)].get().tobytes())


def sample_of_unpickled(array: Any) -> bytes | None:
    """Return some elements of an array in a Python object's bytes, as `comm.bcast` gives, or None for any other."""
    base = _owner(array).base if isinstance(array, np.ndarray) else None
    exporter = base.obj if isinstance(base, memoryview) else base
    return _elements(array) if type(exporter) in (bytes, bytearray) else None


def sample_of_tensor(tensor: Any) -> bytes | None:
    """Return some elements of a constant tensor in host memory that PyTorch owns, or None for any other."""
    torch = sys.modules["torch"]
    is_plain = type(tensor) is torch.Tensor and tensor.is_cpu and tensor.layout is torch.strided
    if not is_plain or tensor.requires_grad or tensor.is_inference() or not tensor.is_contiguous():
        return None
    storage = tensor.untyped_storage()
    if storage.resizable():
        _owned_by_torch.add(storage)
    return repr(tensor.view(-1)[:: _stride(tensor)].tolist()).encode() if storage in _owned_by_torch else None


def sample_of_text(text: str | bytes) -> str:
    """Return the length and some characters of a string."""
    return f"{len(text)} {text[:: len(text) // 256 + 1]!a}"


def _stride(array: Any) -> int:
    return int(array.nbytes // NBYTES + 1)


def _owner(array: np.ndarray) -> np.ndarray:
    while isinstance(array.base, np.ndarray):
        array = array.base
    return array


def _elements(array: np.ndarray) -> bytes | None:
    is_there = np.may_share_memory(array, _owner(array))  # `resize` may have moved the owner
    is_readable = is_there and not array.dtype.hasobject and array.itemsize <= NBYTES
    return np.asarray(array).flat[:: _stride(array)].tobytes() if is_readable else None
