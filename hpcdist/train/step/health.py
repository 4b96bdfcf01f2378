"""Notice a failed step before its update, and tell a bad sample from divergence.

On a GPU, a NaN outside the checked sample reaches the weights, which are then not saved.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.device.transfers import like
from hpcdist.errors import AgreedError
from hpcdist.models.model import Model
from hpcdist.optim.layers import Layer
from hpcdist.train.settings.config import Config
from hpcdist.util.user_code import names_code

PROBED = 4096  # the most elements of a row or column that `GradientProbe` reads
RISE = 10  # a loss that has grown by this factor is diverging
NOT_FROM_USER = (MPI.Exception, AgreedError)  # a pass also communicates


def catches_errors(config: Config, model: Model) -> bool:
    """Return whether the user's code can make a pass fail, and no other rank waits for this one inside a layer."""
    runs_user_code = model.runs_user_code or names_code(config.data)
    layers_communicate = model.experts and config.ep > 1
    return runs_user_code and not layers_communicate


class GradientProbe:
    """Looks for NaN and infinities in the gradient of some layers: everywhere on the host, and in a sample on a GPU.

    The sample is each layer's first row and column. A dense layer's gradient is a sum of outer products, so one such
    value in either factor fills a whole row or column.
    """

    def __init__(self, gradient: Any, layers: Iterable[Layer]) -> None:
        self._ranges: list[slice] = []
        indices = [np.zeros(0, np.int64)]
        for layer in sorted(layers, key=lambda layer: layer.start):
            if isinstance(gradient, np.ndarray):
                is_adjacent = self._ranges and self._ranges[-1].stop == layer.start
                start = self._ranges.pop().start if is_adjacent else layer.start
                self._ranges.append(slice(start, layer.stop))
            elif layer.size:
                row_length = layer.size // layer.shape[0] if layer.shape else 1
                first_row = np.arange(min(row_length, PROBED))
                first_column = np.arange(row_length, min(layer.size, row_length * PROBED), row_length)
                indices += [layer.start + first_row, layer.start + first_column]
        self._indices = like(gradient, np.concatenate(indices))

    def finds_non_finite(self, gradient: Any) -> Any:
        """Return whether a value is not finite, as a scalar on the gradient's device. This does not synchronize."""
        if isinstance(gradient, np.ndarray):  # einsum is NumPy's fastest sum that starts no threads
            return not all(np.isfinite(np.einsum("i->", gradient[part])) for part in self._ranges)
        return ~np.isfinite(gradient.take(self._indices)).all()


class LossTrend:
    """Compares the latest training loss with the first one of this launch.

    Attributes:
        is_stable: Whether there has been a later loss, and it was not much larger.
        has_risen: Whether there has been a later loss, and it was much larger.
    """

    def __init__(self) -> None:
        self._limit: float | None = None
        self.is_stable = False
        self.has_risen = False

    def add(self, loss: float) -> None:
        """Note the loss of a step."""
        if self._limit is None:
            self._limit = RISE * max(abs(loss), 1.0)
        else:
            self.is_stable = abs(loss) <= self._limit
            self.has_risen = not self.is_stable
