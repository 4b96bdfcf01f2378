"""The functions of the removed module `hpcdist.kernels.quantise`, as NumPy or CuPy array operations.

They quantize to int8 with error feedback and one scale per 256 elements. New code should use the codec "blockwise8".
"""

from __future__ import annotations

from typing import Any

import numpy as np

GROUP, WARP = 256, 32
KERNELS: tuple[str, ...] = ()


def groups(count: int) -> int:
    """Return the number of scales that `count` elements need."""
    return -(-count // GROUP)


def quantised(x: Any, error: Any) -> tuple[Any, Any, Any]:
    """Return (codes, scales, new error) for `x + error`. A group that is not finite gets a NaN scale and no error."""
    value = np.zeros_like(x, shape=(groups(len(x)), GROUP))
    with np.errstate(all="ignore"):
        value.reshape(-1)[: len(x)] = x + error
        largest = np.abs(value).max(axis=1, keepdims=True)
        finite = np.isfinite(largest)
        scale = np.where(finite, largest / np.float32(127), np.float32(np.nan))
        code = np.where(scale > 0, np.clip(np.rint(value / scale), -127, 127), np.float32(0)).astype(np.int8)
        left = np.where(finite, value - code.astype(np.float32) * scale, np.float32(0))
    return code.reshape(-1)[: len(x)], scale[:, 0], left.reshape(-1)[: len(x)]


def dequantised(codes: Any, scales: Any) -> Any:
    """Return each code times the scale of its group."""
    return codes.astype(np.float32) * np.repeat(scales, GROUP)[: len(codes)]


def quantise(codes: Any, scales: Any, error: Any, x: Any, *, on: object = None) -> None:
    """Write the results of `quantised` to `codes`, `scales` and `error`. `on` is ignored."""
    codes[...], scales[...], error[...] = quantised(x, error)


def dequantise(out: Any, codes: Any, scales: Any, *, on: object = None) -> None:
    """Write the result of `dequantised` to `out`. `on` is ignored."""
    out[...] = dequantised(codes, scales)
