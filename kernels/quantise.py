"""CUDA kernels for 8-bit gradient quantization with error feedback and one scale per 256 elements.

    value = x + error;  scale = max |value| / 127;  code = round(value / scale);  error = value - code * scale

Error feedback follows F. Seide et al., "1-bit stochastic gradient descent", Interspeech 2014. A group that contains an
infinity or NaN gets a NaN scale, so the receiver can detect the overflow. Its error is reset to zero, so that later
steps are not affected.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, Device, addresses, blocks_for

GROUP = 256  # elements that share a scale; must match quantise.cu
WARP = 32  # threads that handle a group

KERNELS = ("quantise", "dequantise")


def groups(count: int) -> int:
    """Return how many scales `count` elements need. Each group of 256 elements shares one quantization scale."""
    return -(-count // GROUP)


def quantised(
    x: NDArray[np.float32], error: NDArray[np.float32]
) -> tuple[NDArray[np.int8], NDArray[np.float32], NDArray[np.float32]]:
    """Quantize `x + error` to int8 and return (codes, scales, new error); the NumPy reference for `quantise`."""
    value = np.zeros((groups(len(x)), GROUP), np.float32)
    with np.errstate(all="ignore"):
        value.reshape(-1)[: len(x)] = x + error
        largest = np.abs(value).max(axis=1, initial=0)
        finite = np.isfinite(largest)
        scale = np.where(finite, largest / np.float32(127), np.float32(np.nan)).astype(np.float32)
        wide = scale[:, np.newaxis]
        code = np.where(wide > 0, np.clip(np.rint(value / wide), -127, 127), np.float32(0)).astype(np.int8)
        left = np.where(finite[:, np.newaxis], value - code.astype(np.float32) * wide, np.float32(0))
    return code.reshape(-1)[: len(x)], scale, left.reshape(-1)[: len(x)]


def dequantised(codes: NDArray[np.int8], scales: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return each int8 code times the scale of its group of 256. This is the NumPy reference for `dequantise`."""
    return codes.astype(np.float32) * np.repeat(scales, GROUP)[: len(codes)]


def quantise(codes: Any, scales: Any, error: Any, x: Any, *, on: Device = CUDA) -> None:
    """Launch a kernel that quantizes `x + error` to int8 and stores the new quantization error in `error`.

    Memory traffic: 13 bytes per element (8 read, 5 written) plus 4 bytes per group.

    Args:
        codes: Output codes, int8 [n].
        scales: Output scales, float32 [groups(n)].
        error: Error-feedback residual, float32 [n], updated in place. Must be zero before the first step.
        x: Input values, float32 [n].
        on: Device that holds the arrays and runs the kernel.

    Raises:
        TypeError: If an array is not in device memory or has the wrong dtype.
        ValueError: If an array has the wrong length, or the arrays overlap.
    """
    at = addresses(
        on,
        {"codes": codes, "scales": scales, "error": error},
        {"x": x},
        counts={"codes": x.size, "scales": groups(x.size), "error": x.size, "x": x.size},
        types={"codes": "int8", "scales": "float32", "error": "float32", "x": "float32"},
    )
    if x.size:
        on.launch("quantise", "quantise", blocks_for(WARP * groups(x.size)), (*at.values(), x.size))


def dequantise(out: Any, codes: Any, scales: Any, *, on: Device = CUDA) -> None:
    """Launch a kernel that multiplies each int8 code by its group's scale and writes the result to `out`.

    Memory traffic: 5 bytes per element plus 4 bytes per group.

    Args:
        out: Output values, float32 [n].
        codes: Codes from `quantise`, int8 [n].
        scales: Scales from `quantise`, float32 [groups(n)].
        on: Device that holds the arrays and runs the kernel.

    Raises:
        TypeError: If an array is not in device memory or has the wrong dtype.
        ValueError: If an array has the wrong length, or the arrays overlap.
    """
    at = addresses(
        on,
        {"out": out},
        {"codes": codes, "scales": scales},
        counts={"out": codes.size, "codes": codes.size, "scales": groups(codes.size)},
        types={"out": "float32", "codes": "int8", "scales": "float32"},
    )
    if codes.size:
        on.launch("quantise", "dequantise", blocks_for(codes.size // 4), (*at.values(), codes.size))
