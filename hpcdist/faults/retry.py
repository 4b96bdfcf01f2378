"""What ranks do together is done again by those that are left, until nobody was lost meanwhile.

Whoever hears of a loss interrupts the others, so that nobody waits for the dead one any more. After each attempt all
agree whether it came to its end everywhere. If not, those that are left go on as a group of their own, and try again.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.compat.deprecation import Renamed


class Sum(Protocol):
    """An all-reduce that is bound to its buffer."""

    def __call__(self) -> object:
        """Run it."""

    def free(self) -> None:
        """Give up what it is bound to."""


class Group(ABC):
    """Ranks of which some may die. All methods are collective among those that are left.

    Attributes:
        ranks: Those that are left, as they were numbered at the beginning.
        recovery_s: How long the last loss held them up, from the moment when this rank heard of it [s].
    """

    ranks: list[int]
    recovery_s = 0.0

    def plan(self, buffer: NDArray, op: str = "sum", algorithm: str = "auto") -> ResilientPlan:
        """Bind an all-reduce in place, which is bound anew after a loss.

        Args:
            buffer: What this rank contributes, and then the result.
            op: See `hpcdist.plan`.
            algorithm: Any that sends messages: in shared memory nobody hears of a loss.
        """
        return ResilientPlan(self, buffer, op, algorithm)

    @abstractmethod
    def agree(self, done: bool) -> bool:
        """Whether it is done everywhere, and nobody was lost."""

    @abstractmethod
    def shrink(self) -> None:
        """Go on with those that are left; `ranks` is a new list, also if it says the same."""

    @abstractmethod
    def interrupt(self) -> None:
        """Let all that is under way fail, on all ranks."""

    @abstractmethod
    def is_loss(self, error: Exception) -> bool:
        """Whether an error came of the loss of a rank."""

    @abstractmethod
    def bind(self, buffer: NDArray, op: str, algorithm: str) -> Sum:
        """An all-reduce in place, among those that are left."""

    def run_with_retry(self, attempt: Callable[[], object], again: Callable[[], object] = lambda: None) -> None:
        """Do something together, and again with those that are left until nobody was lost meanwhile.

        Args:
            attempt: What to do.
            again: Called before each further attempt.
        """
        heard = None
        while not self.agree(self._ends(attempt)):
            heard = heard or time.perf_counter()
            self.shrink()
            again()
        if heard:
            self.recovery_s = time.perf_counter() - heard

    outlive = Renamed("run_with_retry")

    def _ends(self, attempt: Callable[[], object]) -> bool:
        """Whether an attempt came to its end here."""
        try:
            attempt()
        except Exception as error:
            if not self.is_loss(error):
                raise
            self.interrupt()
            return False
        return True


class ResilientPlan:
    """An all-reduce that comes to its end as long as anybody is left; `Resilient.plan` makes them.

    Attributes:
        bound: What runs it among those that are left; None before the first run.
    """

    def __init__(self, group: Group, buffer: NDArray, op: str = "sum", algorithm: str = "auto") -> None:
        self.bound: Sum | None = None
        self._group, self._buffer, self._how = group, buffer, (op, algorithm)
        self._input = np.empty_like(buffer)
        self._ranks: list[int] = []  # for which it was bound

    def __call__(self) -> None:
        """Run, again if ranks were lost, and block until all that are left have the result."""
        np.copyto(self._input, self._buffer)
        self._group.run_with_retry(self._run, lambda: np.copyto(self._buffer, self._input))

    def _run(self) -> None:
        if self._ranks is not self._group.ranks:  # others, or the same after a failure
            self.close()
            self._ranks = self._group.ranks
        self.bound = self.bound or self._group.bind(self._buffer, *self._how)
        self.bound()

    def close(self) -> None:
        """Give up what it is bound to."""
        if self.bound:
            self.bound.free()
            self.bound = None
