"""NumPy's masked arrays in a checkpoint: the data under the array's name, and the rest in two arrays beside it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.layout import FILL, MASK


def is_masked(value: object) -> bool:
    """Return whether `value` is a masked array, without importing `numpy.ma`, which is slow."""
    return isinstance(value, np.ndarray) and hasattr(value, "hardmask")


def mask_and_fill(array: Any) -> tuple[NDArray, NDArray]:
    """Return the mask, and an array of the fill value and of whether the mask is hard."""
    fill = np.asarray(array.view(np.ma.MaskedArray).fill_value)  # `np.ma.masked` has none itself
    return np.ma.getmaskarray(array), np.array([fill, array.hardmask], fill.dtype)


def bits_of(array: Any) -> Any:
    """Return a view of an array as unsigned integers. Unlike `view`, this keeps a masked array's own fill value."""
    dtype = f"u{array.dtype.itemsize}"
    if not is_masked(array):
        return array.view(dtype)
    fill = array._fill_value  # reading `fill_value` would assign a default that bfloat16 cannot hold
    fill = fill.view(dtype) if fill is not None and fill.dtype == array.dtype else None
    return np.ma.array(np.asarray(array).view(dtype), mask=array.mask, fill_value=fill, hard_mask=array.hardmask)


def extras_in(arrays: Mapping[str, Any]) -> list[str]:
    """Return the names of the masks and the fill values among a checkpoint's `arrays`."""
    masked = (name for name in arrays if name + MASK in arrays and name + FILL in arrays)
    return [name + suffix for name in masked for suffix in (MASK, FILL)]


def with_mask(array: NDArray, mask: NDArray, fill: NDArray) -> NDArray:
    """Give a masked array the results of `mask_and_fill` in place, or return a masked view of a plain array."""
    masked: Any = array if is_masked(array) else np.ma.asarray(array)
    if not np.array_equal(np.ma.getmaskarray(masked), mask):
        masked.unshare_mask().soften_mask()  # other arrays may have been created with the same mask
        masked.mask = mask
    if fill.dtype.kind in "iu" and masked.dtype.kind in "fV":  # stored by `bits_of`
        if fill.itemsize == masked.itemsize:  # a default has 8 bytes
            masked._fill_value = fill[:1].view(masked.dtype).reshape(())  # the setter keeps a default's dtype
    elif masked.fill_value != fill[0]:  # a default may be out of the dtype's range, and cannot be assigned
        masked.fill_value = fill[0]
    return masked.harden_mask() if fill[1] else masked.soften_mask()
