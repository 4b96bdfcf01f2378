"""CUDA kernel for mixed-precision training that removes the loss scale from gradients and detects overflow."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, Device, addresses, blocks_for, element

TYPES = ("float32", "float16", "bfloat16")

KERNELS = tuple(f"unscale_{name}" for name in TYPES)


def unscaled(gradient: NDArray, inverse: float) -> tuple[NDArray[np.float32], bool]:
    """Return `gradient * inverse` in float32 and whether any result is inf or NaN (NumPy reference for `unscale`)."""
    with np.errstate(all="ignore"):
        out = gradient.astype(np.float32) * np.float32(inverse)
    return out, not np.isfinite(out).all()


def unscale(out: Any, gradient: Any, inverse: float, overflow: Any, *, on: Device = CUDA) -> None:
    """Launch a kernel that writes `gradient * inverse` to `out` and flags infinite or NaN results.

    Non-finite results are still written. Memory traffic per element: the item size of `gradient` plus 4 bytes.

    Args:
        out: Output, float32 [n]. May be `gradient` itself if that is float32.
        gradient: Scaled gradient, float32, float16 or bfloat16 [n].
        inverse: Reciprocal of the loss scale.
        overflow: Flag, int32 [1], set to 1 if any result is not finite. It is never cleared, so calls can share it.
        on: Device that holds the arrays and runs the kernel.

    Raises:
        TypeError: If an array is not in device memory or has the wrong dtype.
        ValueError: If an array has the wrong length, or the arrays overlap other than as allowed for `out`.
    """
    kind = element(gradient)
    if kind not in TYPES:
        raise TypeError(f"the dtype of gradient must be one of {', '.join(TYPES)}, got {kind}")
    at = addresses(
        on,
        {"out": out, "overflow": overflow},
        {"gradient": gradient},
        counts={"out": gradient.size, "gradient": gradient.size, "overflow": 1},
        types={"out": "float32", "gradient": kind, "overflow": "int32"},
        in_place=kind == "float32",
    )
    if gradient.size:
        arguments = at["out"], at["gradient"], np.float32(inverse), at["overflow"], gradient.size
        on.launch("unscale", f"unscale_{kind}", blocks_for(gradient.size // 4), arguments)
