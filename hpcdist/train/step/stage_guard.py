"""Let a pipeline finish its schedule after an exception in one stage, so that no rank is left waiting."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.parallel.pipeline.stage import Stage
from hpcdist.train.step.health import NOT_FROM_USER

FAILED = np.empty((0, 0, 0), np.float32)  # is sent in place of activations and gradients


class StageGuard:
    """Runs the passes of a rank's stages until one of them fails, or receives `FAILED`.

    Attributes:
        is_broken: Whether that has happened.
        failure: The micro-batch and the exception, if it was raised on this rank.
    """

    def __init__(self) -> None:
        self.is_broken = False
        self.failure: tuple[int, Exception] | None = None

    def run(self, action: Callable[..., Any], number: int, *received: NDArray) -> Any:
        """Return the result of `action` for micro-batch `number`, or `FAILED`."""
        if not (self.is_broken or (received and getattr(received[0], "shape", None) == FAILED.shape)):
            try:
                return action(number, *received)
            except NOT_FROM_USER:
                raise
            except Exception as error:
                self.failure = number, error
        self.is_broken = True
        return FAILED


class GuardedStage:
    """A `Stage` whose passes run under a `StageGuard`."""

    def __init__(self, stage: Stage, guard: StageGuard, is_first: bool) -> None:
        self._stage = stage
        self._guard = guard
        self._is_first = is_first

    def forward(self, number: int, x: NDArray) -> Any:
        """See `Stage`."""
        if self._is_first:  # a batch need not be an array
            return self._guard.run(lambda number: self._stage.forward(number, x), number)
        return self._guard.run(self._stage.forward, number, x)

    def by_input(self, number: int, delta: NDArray) -> Any:
        """See `Stage`."""
        return self._guard.run(self._stage.by_input, number, delta)

    def by_weights(self, number: int) -> None:
        """See `Stage`."""
        self._guard.run(self._stage.by_weights, number)

    def forget(self, number: int) -> None:
        """See `Stage`."""
        self._guard.run(self._stage.forget, number)
