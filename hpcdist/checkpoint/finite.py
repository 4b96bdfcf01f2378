"""Keep a state out of checkpoints if it has diverged, or if only some of its entries have followed the training.

Arrays are recognized by their memory, so `require_finite` holds however a program names, nests, slices or shards them.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.masks import is_masked
from hpcdist.checkpoint.nested import is_tensor
from hpcdist.device import accelerator_of
from hpcdist.device.buffers import address_of
from hpcdist.device.transfers import on_gpu_of
from hpcdist.errors import DivergedError

BLOCK = 1 << 22  # elements that are tested at once, which bounds the temporary memory


class _Region(NamedTuple):
    start: int
    stop: int
    allows_infinity: bool


# Each region maps to the array that owns its memory, and disappears with it.
_REGIONS: weakref.WeakValueDictionary[_Region, Any] = weakref.WeakValueDictionary()
_OUTDATED: weakref.WeakValueDictionary[int, NDArray] = weakref.WeakValueDictionary()


def require_finite(*arrays: Any) -> None:
    """Make `Store.save` and `PartnerCopies.save` refuse these arrays, and views of them, while they hold NaN or inf.

    An array that holds an infinity already, such as a mask, is refused only for NaN. Copies are not checked.
    `DistributedOptimizer` calls this for its parameters and its state. This does not communicate.

    For your own update rule, call `require_finite(weights, velocity)` once. A refused save raises `DivergedError` on
    all ranks. To roll back, catch it, restore, and change something such as the learning rate. Do not catch its base
    class `AgreedError`, or a full disk would repeat the same steps without end.

    Args:
        *arrays: Contiguous NumPy or CuPy arrays, or dense tensors on their final device. They are not kept alive.

    Raises:
        ValueError: An array is not contiguous.
    """
    for array in arrays:
        if is_tensor(array):
            _require_finite_tensor(_local(array))
            continue
        if not (array.flags.c_contiguous or array.flags.f_contiguous):
            raise ValueError(f"require_finite needs contiguous arrays, got strides {array.strides}; pass its base")
        owner: Any = array
        while isinstance(owner.base, (np.ndarray, type(array))):
            owner = owner.base
        start = address_of(array)
        _REGIONS[_Region(start, start + array.nbytes, _any("isinf", array))] = owner


def _require_finite_tensor(tensor: Any) -> None:
    if tensor.numel() and not tensor.permute(tensor.dim_order()).is_contiguous():
        raise ValueError(f"require_finite needs dense tensors, got strides {tensor.stride()}; pass its base")
    start = tensor.data_ptr()
    _REGIONS[_Region(start, start + tensor.nbytes, _any("isinf", tensor))] = tensor.untyped_storage()


def is_finite(array: Any) -> bool:
    """Return whether a host array, a device array or a tensor holds neither NaN nor an infinity."""
    with on_gpu_of(array):
        return all(bool(flags.all()) for flags in _tested("isfinite", array))


def has_nan(array: Any) -> bool:
    """Return whether a host array, a device array or a tensor holds NaN."""
    return _any("isnan", array)


def set_outdated(entry: NDArray, is_outdated: bool) -> None:
    """Record whether the result of `state_dict` that contains `entry` has an earlier step's state of the codec."""
    if is_outdated:
        _OUTDATED[id(entry)] = entry
    else:
        _OUTDATED.pop(id(entry), None)


def refuse_unfit(arrays: Mapping[str, Any]) -> None:
    """Raise `DivergedError` if `arrays` violate `require_finite`, and `ValueError` if they are an outdated state."""
    _refuse_diverged(arrays)
    if _OUTDATED and any(id(array) in _OUTDATED for array in arrays.values()):
        raise ValueError(
            "this result of state_dict() has the present weights, but the codec's state of an earlier step; call "
            "state_dict() anew for each save"
        )


def _refuse_diverged(arrays: Mapping[str, Any]) -> None:
    regions = list(_REGIONS)
    if not regions:
        return
    for name, array in arrays.items():
        address = memory_of(array)
        region = next((region for region in regions if region.start <= address < region.stop), None)
        if region and (has_nan(array) if region.allows_infinity else not is_finite(array)):
            raise diverged(name)


def diverged(name: str) -> DivergedError:
    """Return the error for a save that the array `name` prevents."""
    return DivergedError(
        f"training diverged: {name} is not finite, so nothing was saved. The earlier checkpoints are kept; "
        "restore the newest, and check the data and the learning rate"
    )


def memory_of(value: Any) -> int:
    """Return the address of a mutable array or tensor, and 0 for any other value."""
    if is_tensor(value):
        return _local(value).data_ptr()
    return address_of(value) if isinstance(value, np.ndarray) or accelerator_of(value) else 0


def _local(tensor: Any) -> Any:
    tensor = tensor.detach()
    return tensor.to_local() if hasattr(tensor, "placements") else tensor


def _any(test: str, array: Any) -> bool:
    with on_gpu_of(array):
        return any(bool(flags.any()) for flags in _tested(test, array))


def _tested(test: str, array: Any) -> Iterator[Any]:
    """Yield the results of a function such as "isnan" for each block of an array."""
    array = array.compressed() if is_masked(array) else array
    flat = (_local(array) if is_tensor(array) else array).reshape(-1)
    for start in range(0, len(flat), BLOCK):
        block = flat[start : start + BLOCK]
        if is_tensor(block) and block.is_cpu and block.is_floating_point():  # NumPy's tests are several times faster
            yield getattr(np, test)((block.float() if block.itemsize < 4 else block).numpy(force=True))
        elif is_tensor(block):  # PyTorch lacks some of the tests for 8-bit floats
            yield getattr(block.float() if block.itemsize == 1 else block, test)()
        else:
            yield getattr(np, test)(block)
