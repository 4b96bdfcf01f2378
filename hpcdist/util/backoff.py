"""Waiting for what others do, without keeping the cores from them."""

from __future__ import annotations

import os
from collections.abc import Callable
from time import perf_counter, sleep

SPIN = 2e-5  # seconds of looks one after the other, before others have the core in between
AWAKE = 1e-4  # seconds of looks, before the first nap
NAP = 5e-5  # seconds
GROWTH = 1 / 8  # of the time waited so far that a nap lasts, where naps may grow


class Backoff:
    """What to do between two looks: nothing at first, then to let others have the core, then to sleep a little.

    Args:
        awake: Seconds before the first nap.
        longest: Seconds to which naps grow, for who may wait long beside many others.
    """

    def __init__(self, awake: float = AWAKE, longest: float = NAP) -> None:
        self._awake, self._longest = awake, longest
        self.renew()

    def renew(self) -> None:
        """Something has happened: more is likely to come soon."""
        self._since = perf_counter()

    def rest(self) -> None:
        """Nothing has happened."""
        waited = perf_counter() - self._since
        if waited > self._awake:
            sleep(max(NAP, min(self._longest, GROWTH * waited)))
        elif waited > SPIN:
            os.sched_yield()


def wait_until(test: Callable[[], object]) -> None:
    """Look until something is there; soon asleep in between, so that ranks which compute have the cores."""
    if test():
        return
    patience = Backoff()
    while not test():
        patience.rest()
