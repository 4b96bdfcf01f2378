"""Momentum SGD in plain NumPy, and the same step with the CUDA kernels of `TiledUpdate`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, Device
from hpcdist.kernels.segments import Segments, tiles_of
from hpcdist.kernels.update import UNSCALED, Coefficients, Rule, Scales, TiledUpdate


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
    """Apply one step in place to float32 device arrays, with a learning rate and a weight decay for each layer."""
    by_layer = zip(rates.tolist(), decays.tolist(), strict=True)
    steps = [Coefficients(Rule.MOMENTUM, rate, decay, momentum) for rate, decay in by_layer]
    if segments.count:
        kernels_of(parameters, velocity, segments, on).update(gradient, scales, np.array(steps))


def kernels_of(parameters: Any, velocity: Any, segments: Segments, on: Device) -> TiledUpdate:
    """Return the kernels for these arrays."""
    table, _, _ = tiles_of(segments.sizes)
    return TiledUpdate(np.column_stack([table, table[:, 0]]), parameters, [velocity], on=on)
