"""CUDA kernels for the LARS optimizer (layer-wise adaptive rate scaling).

Implements algorithm 1 of Y. You, I. Gitman, B. Ginsburg, "Large Batch Training of Convolutional Networks", 2017. For a
layer w with gradient g:

    local    = trust * |w| / (|g| + decay * |w|)
    velocity = momentum * velocity + rate * local * (g + decay * w)
    w        = w - velocity

The paper does not cover zero norms; here `local` is 1 if either norm is zero. Norms are summed in float64 in an order
that depends only on the layer sizes, so results are bitwise identical for every rank, GPU and alignment.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, THREADS, Device, addresses
from hpcdist.kernels.segments import Segments, tiles_of
from hpcdist.kernels.update import UNSCALED, Scales

KERNELS = ("lars_squares", "lars_rates", "lars_update")


def ordered_sum(numbers: NDArray[np.float64]) -> np.float64:
    """Sum a 1-D array in the same order as one CUDA thread block.

    Thread j sums elements j, j + THREADS, ..., and a binary tree then reduces the per-thread sums.
    """
    rows = np.zeros((-(-len(numbers) // THREADS), THREADS))
    rows.reshape(-1)[: len(numbers)] = numbers
    part = np.zeros(THREADS)
    for row in rows:
        part += row
    while len(part) > 1:
        half = len(part) // 2
        part = part[:half] + part[half:]
    return np.float64(part[0])


def local_rates(
    parameters: NDArray[np.float32],
    gradient: NDArray[np.float32],
    sizes: Sequence[int],
    rate: float,
    trust: float,
    decay: float,
) -> NDArray[np.float32]:
    """Return the LARS learning rate of each layer. This is the NumPy reference for the `lars_rates` kernel."""
    table, first, _ = tiles_of(sizes)
    squares = [
        np.array([ordered_sum(array[begin:end].astype(np.float64) ** 2) for begin, end, _ in table])
        for array in (parameters, gradient)
    ]
    rates = np.empty(len(sizes), np.float32)
    for s, (begin, end) in enumerate(pairwise(first)):
        w, g = (np.sqrt(ordered_sum(values[begin:end])) for values in squares)
        rates[s] = rate * (trust * w / (g + decay * w) if w > 0 and g > 0 else 1.0)
    return rates


def updated(
    parameters: NDArray[np.float32],
    velocity: NDArray[np.float32],
    gradient: NDArray[np.float32],
    sizes: Sequence[int],
    *,
    rate: float,
    trust: float,
    momentum: float,
    decay: float,
) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Return new (parameters, velocity) arrays after one LARS step. This is the NumPy reference for `update`."""
    of_segment = local_rates(parameters, gradient, sizes, rate, trust, decay)
    rates = np.repeat(of_segment, sizes)
    slope = gradient + parameters * np.float32(decay)
    faster = (velocity * np.float32(momentum) + slope * rates).astype(np.float32, copy=False)
    return parameters - faster, faster


def update(
    parameters: Any,
    velocity: Any,
    gradient: Any,
    segments: Segments,
    *,
    rate: float,
    trust: float,
    momentum: float,
    decay: float,
    plain: Any = None,
    norms: Any = None,
    ratios: Any = None,
    scales: Scales = UNSCALED,
    on: Device = CUDA,
) -> None:
    """Launch the kernels for one LARS step, updating `parameters` and `velocity` in place.

    Memory traffic: 28 bytes per element (parameters and gradient are read twice, velocity once, and two are written).

    Args:
        parameters: float32 device array [segments.count].
        velocity: Momentum buffer, a float32 device array [segments.count].
        gradient: float32 device array [segments.count].
        segments: Layer boundaries within the flat arrays.
        rate: Global learning rate.
        trust: LARS trust coefficient.
        momentum: Momentum factor.
        decay: Weight decay.
        plain: bool [layers], true for layers such as biases that get neither a trust ratio nor weight decay.
        norms: float32 [layers], gradient norms to use instead of those of `gradient`.
        ratios: float32 [layers], which receives each layer's trust ratio.
        scales: The factors of the gradient.
        on: Device that runs the kernels.

    Raises:
        TypeError: If an array is not in device memory or is not float32.
        ValueError: If an array has the wrong length, or the arrays overlap.
    """
    names = ("parameters", "velocity", "gradient")
    at = addresses(
        on,
        {"parameters": parameters, "velocity": velocity},
        {"gradient": gradient},
        counts=dict.fromkeys(names, segments.count),
        types=dict.fromkeys(names, "float32"),
    )
    if segments.count == 0:
        return
    segment_count = len(segments.sizes)
    squares, rates = on.empty(2 * segments.tiles, np.float64), on.empty(segment_count, np.float32)
    sums, scaled = (np.uint64(on.address("workspace", array)) for array in (squares, rates))
    tiles = segments.table, segments.tiles
    mean, clip = map(np.float32, scales)
    on.launch("lars", "lars_squares", segments.blocks, (sums, at["parameters"], at["gradient"], *tiles, mean, clip))
    is_plain, *optional = (np.uint64(0 if a is None else on.address("a table", a)) for a in (plain, norms, ratios))
    scalars = float(rate), float(trust), float(decay), is_plain, *optional
    on.launch(
        "lars", "lars_rates", segment_count, (scaled, sums, segments.first, segment_count, segments.tiles, *scalars)
    )
    buffers = at["parameters"], at["velocity"], at["gradient"]
    factors = np.float32(momentum), np.float32(decay)
    on.launch("lars", "lars_update", segments.blocks, (*buffers, *tiles, scaled, *factors, is_plain, mean, clip))
