"""Keep the state of a diverged run out of checkpoints.

Arrays are recognized by their memory, so the check holds however a program names, nests, slices or shards them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.device import accelerator_of
from hpcdist.device.buffers import address_of
from hpcdist.errors import DivergedError

BLOCK = 1 << 22  # elements that are tested at once, which bounds the temporary memory


class _Region(NamedTuple):
    start: int
    stop: int
    allows_infinity: bool


# Each region maps to the array that owns its memory, and disappears with it.
_REGIONS: weakref.WeakValueDictionary[_Region, Any] = weakref.WeakValueDictionary()


def require_finite(*arrays: NDArray) -> None:
    """Make `Store.save` and `PartnerCopies.save` refuse these arrays, and views of them, while they hold NaN or inf.

    An array that holds an infinity already, such as a mask, is refused only for NaN. Copies are not checked.
    `DistributedOptimizer` calls this for its parameters and its state. This does not communicate.

    Args:
        *arrays: Contiguous NumPy or CuPy arrays. They are not kept alive.

    Raises:
        ValueError: An array is not contiguous.
    """
    for array in arrays:
        if not (array.flags.c_contiguous or array.flags.f_contiguous):
            raise ValueError(f"require_finite needs contiguous arrays, got strides {array.strides}; pass its base")
        owner: Any = array
        while isinstance(owner.base, (np.ndarray, type(array))):
            owner = owner.base
        start = address_of(array)
        _REGIONS[_Region(start, start + array.nbytes, _any(np.isinf, array))] = owner


def is_finite(array: NDArray) -> bool:
    """Return whether a host or device array holds neither NaN nor an infinity."""
    return all(bool(np.isfinite(block).all()) for block in _blocks(array))


def refuse_diverged(arrays: Mapping[str, Any]) -> None:
    """Raise `DivergedError` if one of `arrays` violates `require_finite`."""
    regions = list(_REGIONS)
    if not regions:
        return
    for name, array in arrays.items():
        if not (isinstance(array, np.ndarray) or accelerator_of(array)):
            continue
        address = address_of(array)
        region = next((region for region in regions if region.start <= address < region.stop), None)
        if region and (_any(np.isnan, array) if region.allows_infinity else not is_finite(array)):
            raise DivergedError(
                f"training diverged: {name} is not finite, so nothing was saved. The earlier checkpoints are kept; "
                "restore the newest, and check the data and the learning rate"
            )


def _any(test: Callable[[NDArray], NDArray], array: NDArray) -> bool:
    return any(bool(test(block).any()) for block in _blocks(array))


def _blocks(array: NDArray) -> list[NDArray]:
    flat = array.reshape(-1)
    return [flat[start : start + BLOCK] for start in range(0, flat.size, BLOCK)]
