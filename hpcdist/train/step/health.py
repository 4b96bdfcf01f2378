"""Notice a failed step before its update, and tell a bad sample from divergence."""

from __future__ import annotations

from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.errors import AgreedError
from hpcdist.models.model import Model
from hpcdist.train.settings.config import Config
from hpcdist.util.user_code import names_code

RISE = 10  # a loss that has grown by this factor is diverging
NOT_FROM_USER = (MPI.Exception, AgreedError)  # a pass also communicates


def catches_errors(config: Config, model: Model) -> bool:
    """Return whether the user's code can make a pass fail, and no other rank waits for this one inside a layer."""
    runs_user_code = model.runs_user_code or names_code(config.data)
    layers_communicate = model.experts and config.ep > 1
    return runs_user_code and not layers_communicate


def has_non_finite(gradient: Any) -> Any:
    """Return whether a flat gradient holds NaN or an infinity, as a scalar on its device. This does not synchronize."""
    if isinstance(gradient, np.ndarray):  # einsum is NumPy's fastest sum that starts no threads
        return not np.isfinite(np.einsum("i->", gradient))
    return ~np.isfinite(gradient.sum())  # unlike a test of each element, this needs no second array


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
