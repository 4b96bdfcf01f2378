"""LARS in plain NumPy, and the same step with the CUDA kernels of `TiledUpdate`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, THREADS, Device
from hpcdist.kernels.segments import Segments, tiles_of
from hpcdist.kernels.update import UNSCALED, Coefficients, Rule, Scales
from support.sgd_reference import kernels_of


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
    """Return the LARS learning rate of each layer."""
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
    slope = gradient + parameters * np.float32(decay) if decay else gradient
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
    scales: Scales = UNSCALED,
    on: Device = CUDA,
) -> None:
    """Apply one step in place to float32 device arrays."""
    if segments.count == 0:
        return
    kernels = kernels_of(parameters, velocity, segments, on)

    def norms_of(values: Any, factors: Scales) -> Any:
        kernels.sum_squares(values, factors)
        return np.sqrt(np.bincount(kernels.layers, kernels.squares.tolist(), len(segments.sizes)))

    gradient_norms = norms_of(gradient, scales)
    pairs = zip(norms_of(parameters, UNSCALED).tolist(), gradient_norms.tolist(), strict=True)
    local = [trust * w / (g + decay * w) if w > 0 and g > 0 else 1.0 for w, g in pairs]
    steps = np.array([Coefficients(Rule.LARS, rate * ratio, decay, momentum) for ratio in local])
    kernels.update(gradient, scales, steps)
