"""CUDA kernel for momentum SGD on a flat float32 buffer, with a learning rate and weight decay per layer.

The arithmetic matches `hpcdist.optim.sgd`, with every operation rounded separately:

    velocity   = momentum * velocity + gradient [+ decay * parameters, if decay is not 0]
    parameters = parameters - rate * velocity
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, Device, addresses
from hpcdist.kernels.segments import Segments, tiles_of
from hpcdist.kernels.update import UNSCALED, Scales

KERNELS = ("sgd",)


def updated(
    parameters: NDArray[np.float32],
    velocity: NDArray[np.float32],
    gradient: NDArray[np.float32],
    sizes: Sequence[int],
    rates: NDArray[np.float32],
    decays: NDArray[np.float32],
    momentum: float,
) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Return new (parameters, velocity) arrays after one SGD step. This is the NumPy reference for `update`."""
    _, _, offsets = tiles_of(sizes)
    parameters, velocity = parameters.copy(), velocity.copy()
    for (begin, end), rate, decay in zip(pairwise(offsets), rates, decays, strict=True):
        w, v = parameters[begin:end], velocity[begin:end]
        v *= np.float32(momentum)
        v += gradient[begin:end]
        if decay:
            v += w * decay
        w -= v * rate
    return parameters, velocity


def update(
    parameters: Any,
    velocity: Any,
    gradient: Any,
    segments: Segments,
    rates: Any,
    decays: Any,
    momentum: float,
    *,
    scales: Scales = UNSCALED,
    on: Device = CUDA,
) -> None:
    """Launch the kernel for one momentum SGD step, updating `parameters` and `velocity` in place.

    Memory traffic: 20 bytes per element (three arrays read, two written).

    Args:
        parameters: float32 [n], where n is `segments.count`.
        velocity: Momentum buffer, float32 [n].
        gradient: float32 [n].
        segments: Layer boundaries within the flat arrays.
        rates: Learning rate of each layer, float32 [layers].
        decays: Weight decay of each layer, float32 [layers].
        momentum: Momentum factor.
        scales: The factors of the gradient.
        on: Device that holds the arrays and runs the kernel.

    Raises:
        TypeError: If an array is not in device memory or is not float32.
        ValueError: If an array has the wrong length, or the arrays overlap.
    """
    whole, segment_count = segments.count, len(segments.sizes)
    names = ("parameters", "velocity", "gradient", "rates", "decays")
    at = addresses(
        on,
        {"parameters": parameters, "velocity": velocity},
        {"gradient": gradient, "rates": rates, "decays": decays},
        counts=dict(zip(names, (whole, whole, whole, segment_count, segment_count), strict=True)),
        types=dict.fromkeys(names, "float32"),
    )
    if whole:
        buffers = at["parameters"], at["velocity"], at["gradient"]
        tables = segments.table, segments.tiles, at["rates"], at["decays"]
        on.launch("sgd", "sgd", segments.blocks, (*buffers, *tables, *map(np.float32, (momentum, *scales))))
