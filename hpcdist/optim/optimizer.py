"""The base class of optimizers, which update a flat parameter buffer, or one rank's shard of it, block by block.

Each optimizer is written with array operations, for NumPy arrays and for device arrays that implement NumPy's dispatch
protocols. For float32, most have a C loop and a CUDA kernel that give the same bits in one pass over memory.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, ClassVar, NamedTuple, TypeVar

import numpy as np

from hpcdist.compat.deprecation import Renamed
from hpcdist.device import accelerator_of
from hpcdist.device.transfers import on_host
from hpcdist.kernels import update
from hpcdist.kernels.average import WIDENED_DTYPES
from hpcdist.kernels.device import CUDA, Device
from hpcdist.kernels.exact_sum import BLOCK as EXACT_BLOCK
from hpcdist.kernels.exact_sum import WIDTH, accumulate, rounded
from hpcdist.kernels.host_loops import loops_for
from hpcdist.kernels.update import UNSCALED, Coefficients, Scales
from hpcdist.optim.layers import Layer, owned

BLOCK = 1 << 14  # elements per block of array operations in host memory, whose temporaries then stay in the cache
COMPILED_BLOCK = 1 << 18  # elements per call of a C loop
DEVICE_BLOCK = 1 << 24  # elements per block on a device, which bounds the temporaries there
PER_THREAD = 1 << 18  # the fewest elements that are worth a thread
Array = Any
T = TypeVar("T")


class Block(NamedTuple):
    """A piece of a layer, as slices of the parameters and of the optimizer's state arrays."""

    layer: Layer
    parameters: slice
    state: slice


class Optimizer(ABC):
    """Base class of the optimizers, which update a flat parameter buffer in place.

    Args:
        parameters: The flat parameter buffer, [n].
        layers: The division of the buffer into layers.
        ranges: For a sharded optimizer, the (start, stop) ranges that this rank updates and keeps state for. Default:
            the whole buffer.
        weight_decay: The weight decay coefficient. It does not apply to biases and other 1-D parameters.
        total: For a sharded optimizer, a function that sums a per-layer array over all ranks that own a shard.
        exact: Whether norms sum their squares exactly, so that they cannot depend on the shards. For host arrays.
        threads: The number of threads for host arrays. It does not affect the results.

    Attributes:
        buffers: The per-parameter state, such as the velocity, by name.
        missed: The number of steps that have left out each layer, by name.
    """

    buffer_names: ClassVar[tuple[str, ...]] = ()
    is_fusable = True  # whether `hpcdist.kernels.update` has the rule of `_update_block`

    def __init__(
        self,
        parameters: Array,
        layers: Sequence[Layer],
        *,
        ranges: Iterable[tuple[int, int]] | None = None,
        weight_decay: float = 0.0,
        total: Callable[[Array], Array] = lambda numbers: numbers,
        exact: bool = False,
        threads: int = 1,
    ) -> None:
        self._is_exact = exact
        self.parameters = parameters
        self.weight_decay = weight_decay
        self._total = total
        self.layers = layers if ranges is None else owned(layers, ranges)
        self._count = len(layers)
        self.steps = np.zeros(1, np.int64)
        self.missed = Counter[str]()
        count = sum(layer.stop - layer.start for layer in self.layers)
        self._is_on_host = accelerator_of(parameters) is None
        self._gpu = kernels_for(parameters)
        self._loops: Any = loops_for(parameters) if self._is_on_host and parameters.dtype == np.float32 else None
        self._threads = max(1, min(threads, count // PER_THREAD)) if self._is_on_host else 1
        self._pool = ThreadPoolExecutor(self._threads, "hpcdist optimizer") if self._threads > 1 else None
        # Unlike zeros_like, zeros takes no memory until the first step writes to it.
        self.buffers = {name: np.zeros(count, parameters.dtype, like=parameters) for name in self.buffer_names}

    def step(self, gradient: Array, rate: float, momentum: float | None = None, scales: Scales = UNSCALED) -> None:
        """Apply one update to the parameters.

        Args:
            gradient: The gradient, [n], in the parameters' dtype or on the host in half precision. It is not modified.
            rate: The learning rate.
            momentum: Overrides the optimizer's momentum for this step, if it has one.
            scales: The factors that make `gradient` the clipped gradient of the mean loss.
        """
        self.steps += 1
        steps = {layer.name: self._coefficients(layer, rate, momentum) for layer in self.layers}
        is_fused = self.is_fusable and bool(self._loops or self._gpu)

        def apply(block: Block) -> None:
            weights, step = self.parameters[block.parameters], steps[block.layer.name]
            state = [values[block.state] for values in self.buffers.values()]
            if not is_fused:
                self._update_block(weights, self._scaled(gradient[block.parameters], scales), *state, step=step)
            elif self._gpu:
                update.update(weights, gradient[block.parameters], state, scales, step, on=self._gpu)
            else:
                self._loops.update(
                    weights, self._widened(gradient[block.parameters]), state[0], state[-1], scales, step
                )

        self._map(apply, self._blocks(is_fused))

    @abstractmethod
    def _coefficients(self, layer: Layer, rate: float, momentum: float | None) -> Coefficients:
        """Return the scalars of the present step for one layer."""

    @abstractmethod
    def _update_block(self, weights: Array, gradient: Array, *buffers: Array, step: Coefficients) -> None:
        """Update a block of the weights and of each of the optimizer's buffers in place, with array operations."""

    def _decay_of(self, layer: Layer) -> float:
        return 0.0 if layer.plain else self.weight_decay

    @contextmanager
    def leaving_out(self, names: Collection[str]) -> Iterator[None]:
        """Leave these layers and their state unchanged in one step, like PyTorch's without a gradient."""
        layers = self.layers
        self.missed.update(names)
        self.layers = [layer for layer in layers if layer.name not in names] if names else layers
        try:
            yield
        finally:
            self.layers = layers

    def state(self) -> dict[str, Array]:
        """Return the optimizer's state arrays by name. They are not copies, so a checkpoint can be loaded into them."""
        return {**self.buffers, "steps": self.steps}

    def norms(self, array: Array, scales: Scales = UNSCALED) -> Array:
        """Return the L2 norm of each layer of `array` times `scales`, [layers]. Collective if the optimizer is sharded.

        Squares are summed in float64 and the norms are rounded to float32. The sharding of a layer therefore rarely
        affects the result, and never with `exact`.
        """
        if self._loops and not self._is_exact:
            blocks = self._blocks(compiled=True)
            sums = self._map(
                lambda block: self._loops.sum_squares(self._widened(array[block.parameters]), scales), blocks
            )
            return self._roots(blocks, sums)
        return self._norms_of(lambda block: self._scaled(array[block.parameters], scales))

    kept = Renamed("buffers")

    def _norms_of(self, values_of: Callable[[Block], Array]) -> Array:
        """Return the norm of each layer of an array that `values_of` computes block by block."""
        blocks = self._blocks(compiled=False)
        if not self._is_exact:
            return self._roots(blocks, self._map(lambda block: _squares(values_of(block)).sum(), blocks))
        sums = np.zeros((self._count, WIDTH), np.int64)
        for block in blocks:
            values = values_of(block)
            for start in range(0, len(values), EXACT_BLOCK):
                sums[block.layer.number] += accumulate(_squares(values[start : start + EXACT_BLOCK]))
        return np.sqrt([*map(rounded, self._total(sums))]).astype(np.float32)

    def _roots(self, blocks: Sequence[Block], sums: Sequence[Any]) -> Array:
        """Return the norm of each layer, given the sum of squares of each block."""
        if sums and not self._is_on_host:
            sums = on_host(np.stack(sums)).tolist()
        squares = np.zeros(self._count)
        for block, value in zip(blocks, sums, strict=True):
            squares[block.layer.number] += value
        return np.sqrt(self._total(squares)).astype(np.float32)

    def _blocks(self, compiled: bool) -> list[Block]:
        """Cut the layers into the pieces that one C loop or one sequence of array operations processes."""
        size = (COMPILED_BLOCK if compiled else BLOCK) if self._is_on_host else DEVICE_BLOCK
        blocks = []
        for layer in self.layers:
            shift = layer.at - layer.start
            for start in range(layer.start, layer.stop, size):
                stop = min(start + size, layer.stop)
                blocks.append(Block(layer, slice(start, stop), slice(start + shift, stop + shift)))
        return blocks

    def _map(self, function: Callable[[Block], T], blocks: Sequence[Block]) -> list[T]:
        """Call `function` on each block, in this optimizer's threads, and return the results in order."""
        if self._pool is None:
            return [*map(function, blocks)]
        errors = np.geterr()

        def run_share(thread: int) -> list[T]:
            with np.errstate(**errors):
                return [*map(function, blocks[thread :: self._threads])]

        shares = [*self._pool.map(run_share, range(self._threads))]
        return [shares[number % self._threads][number // self._threads] for number in range(len(blocks))]

    def _widened(self, values: Array) -> Array:
        """Return a block of a gradient in the parameters' dtype."""
        if values.itemsize > 2 or not self._loops:
            return values.astype(self.parameters.dtype, copy=False)
        wide = np.empty(values.size, np.float32)
        self._loops.widen(WIDENED_DTYPES.index(values.dtype.name), wide, values.view(np.uint16))
        return wide

    def _scaled(self, values: Array, scales: Scales) -> Array:
        values = self._widened(values)
        for factor in scales:
            if factor != 1:
                values = values * factor
        return values


def _squares(values: Array) -> Array:
    return np.square(values, dtype=np.float64)


def kernels_for(parameters: Array) -> Device | None:
    """Return the device whose kernels can update `parameters`, or None unless they are float32 on a GPU."""
    where = accelerator_of(parameters)
    return CUDA if where and where.kind == "cuda" and parameters.dtype == np.float32 else None


def clip(gradient: Array, norm: float, most: float) -> None:
    """Clip a gradient in place: if its norm `norm` exceeds `most`, scale it down to norm `most`.

    R. Pascanu et al., "On the difficulty of training recurrent neural networks", ICML 2013.
    """
    if norm > most:
        gradient *= most / norm


def norm_of(norms: Array) -> float:
    """Return the global L2 norm, given the L2 norm of each layer."""
    return math.sqrt(math.fsum(float(each) ** 2 for each in norms))
