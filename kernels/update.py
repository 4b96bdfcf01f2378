"""The step of every optimizer as one pass over all layers: its scalars for C and CUDA, and the CUDA launcher.

The pass also scales and clips the gradient. It gives the bits of the array operations in `hpcdist.optim`.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, MAX_BLOCKS, Device, addresses

GRADIENT_TYPES = {"float64": ("float64",), "float32": ("float32", "float16", "bfloat16")}  # by the weights' dtype
TILE = 1 << 15  # the most elements that a thread block should get at once; the host reads 8 bytes of a norm for each
LANES = 4  # a tile gets vector loads if its offsets in the weights and in the state are equal modulo this
RULE, RATE = range(2)  # columns of a table of `Coefficients`
LEFT_OUT = -1  # in place of a rule: the layer and its state stay unchanged


class Rule(IntEnum):
    """The formulas of a step. AdamW is `ADAM` with `shrink` in place of `decay`."""

    MOMENTUM = 0
    NESTEROV = 1
    LARS = 2
    ADAM = 3
    RMSPROP = 4
    LAMB_MOMENTS = 5  # LAMB's first pass, which also measures the update
    LAMB = 6


class Scales(NamedTuple):
    """The factors by which a step multiplies the gradient as it reads it, one after the other.

    Attributes:
        mean: Turns the sum of the ranks' gradients into the mean.
        clip: Shortens that to the largest norm.
    """

    mean: float = 1.0
    clip: float = 1.0


class Coefficients(NamedTuple):
    """The scalars of one step on one layer.

    Attributes:
        rule: The formulas.
        rate: The learning rate.
        decay: The share of the weights that is added to the gradient.
        momentum: The factor of the velocity.
        shrink: For Adam, the factor of the weights before the step.
        mean_share: 1 - beta1.
        square_share: 1 - beta2.
        mean_correction: 1 - beta1 ** steps.
        square_correction: 1 - beta2 ** steps.
        epsilon: Added to Adam's denominator.
    """

    rule: Rule
    rate: float
    decay: float = 0.0
    momentum: float = 0.0
    shrink: float = 1.0
    mean_share: float = 0.0
    square_share: float = 0.0
    mean_correction: float = 1.0
    square_correction: float = 1.0
    epsilon: float = 0.0


UNSCALED = Scales()


class LarsTables(NamedTuple):
    """Device arrays: each layer's tiles, each tile's sum of squared weights, and each layer's last trust ratio."""

    spans: Any
    weight_squares: Any
    ratios: Any


class TiledUpdate:
    """The CUDA kernels for one flat buffer of weights. A launch covers all layers, however many there are.

    Args:
        tiles: A table of `hpcdist.optim.tiles`.
        weights: float32 or float64 [n].
        state: One or two arrays of that dtype, such as the velocity or Adam's moments.
        on: The device that holds the arrays.

    Attributes:
        layers: The layer of each tile.
        squares: A device array that receives a sum of squares for each tile, float64.

    Raises:
        TypeError: If an array is not in device memory or has the wrong dtype.
        ValueError: If an array has the wrong length, or the arrays overlap.
    """

    def __init__(self, tiles: NDArray[np.int64], weights: Any, state: Sequence[Any], *, on: Device = CUDA) -> None:
        self._dtype_name = weights.dtype.name
        if self._dtype_name not in GRADIENT_TYPES:
            raise TypeError(f"weights must have dtype float32 or float64, got {self._dtype_name}")
        starts, stops, self.layers, offsets = tiles.T
        if (stops > weights.size).any() or (offsets + stops - starts > state[0].size).any():
            raise ValueError(f"the tiles must lie within {weights.size} weights and {state[0].size} elements of state")
        self._on = on
        self._weights = weights
        # The launches use only the addresses of these arrays, so this reference must keep them alive.
        self._written = dict(zip(("weights", "first", "second"), (weights, *state), strict=False))
        counts = dict.fromkeys(self._written, state[0].size) | {"weights": weights.size}
        pointers = addresses(on, self._written, {}, counts=counts, types=dict.fromkeys(counts, self._dtype_name))
        self._weights_address = pointers["weights"]
        second = pointers.get("second", pointers["first"])  # the kernel always takes two state arrays
        self._targets = self._weights_address, pointers["first"], second
        self._layer_count = int(self.layers.max(initial=-1)) + 1
        self._tiles = on.put(tiles.reshape(-1))
        self.squares = on.zeros(len(tiles), np.float64)
        self._common_arguments = self._address(self._tiles), len(tiles), self._address(self.squares)

    def update(self, gradient: Any, scales: Scales, steps: NDArray[np.float64]) -> None:
        """Change the weights and the state in place. `Rule.LAMB_MOMENTS` writes `squares` instead of the weights.

        Args:
            gradient: [n], in the weights' dtype, or for float32 also in half precision.
            scales: The factors of the gradient.
            steps: A host array with the `Coefficients` of each layer as a row.
        """
        table = self._table(steps)
        self._launch("update", gradient, scales, self._address(table), *self._targets)

    def lars_tables(self, is_plain: NDArray[np.bool_]) -> LarsTables:
        """Allocate what `update_lars` needs. The tiles must cover all layers, in their order."""
        bounds = np.searchsorted(self.layers, np.arange(len(is_plain) + 1))
        spans = self._on.put(np.column_stack([bounds[:-1], bounds[1:], is_plain]).astype(np.int64).reshape(-1))
        weight_squares = self._on.zeros(len(self.layers), np.float64)
        ratios = self._on.zeros(len(is_plain), np.float32)
        return LarsTables(spans, weight_squares, ratios)

    def update_lars(
        self, gradient: Any, scales: Scales, steps: NDArray[np.float64], tables: LarsTables, trust: float, decay: float
    ) -> None:
        """Do as `update`, with the layers' common rate times their trust ratios. The host reads nothing."""
        table = self._table(steps)
        spans, weight_squares, ratios = map(self._address, tables)
        self._launch("norms", gradient, scales, weight_squares, self._weights_address)
        scalars = steps[0, RATE], np.float32(trust), np.float32(decay)
        squares = weight_squares, self._address(self.squares)
        arguments = spans, self._layer_count, *squares, *scalars, ratios, self._address(table)
        self._on.launch("update", f"ratios_{gradient.dtype.name}", min(self._layer_count, MAX_BLOCKS), arguments)
        self._launch("update", gradient, scales, self._address(table), *self._targets)

    def _table(self, steps: NDArray[np.float64]) -> Any:
        if len(steps) < self._layer_count or steps.shape[1:] != (len(Coefficients._fields),):
            raise ValueError(f"steps must have the coefficients of {self._layer_count} layers, got shape {steps.shape}")
        return self._on.put(steps.astype(self._weights.dtype).reshape(-1))

    def sum_squares(self, values: Any, scales: Scales = UNSCALED) -> None:
        """Write `squares` for `values` times `scales`. The array is like the gradient of `update`."""
        self._launch("squares", values, scales)

    def _address(self, table: Any) -> np.uint64:
        return np.uint64(self._on.address("a table", table))

    def _launch(self, job: str, gradient: Any, scales: Scales, *arguments: np.uint64) -> None:
        dtype_name = gradient.dtype.name
        # For an unsupported dtype, `addresses` raises an error that names the weights' dtype.
        expected = dtype_name if dtype_name in GRADIENT_TYPES[self._dtype_name] else self._dtype_name
        counts = {"gradient": self._weights.size}
        pointers = addresses(self._on, {}, {"gradient": gradient}, counts=counts, types={"gradient": expected})
        blocks = min(len(self.layers), MAX_BLOCKS)
        if blocks:
            factors = map(self._weights.dtype.type, scales)
            all_arguments = *self._common_arguments, pointers["gradient"], *factors, *arguments
            self._on.launch("update", f"{job}_{dtype_name}", blocks, all_arguments)
