"""Polling with backoff, so that a waiting process does not take CPU time from processes that compute."""

from __future__ import annotations

import os
from collections.abc import Callable
from time import perf_counter, sleep

SPIN = 2e-5  # seconds of busy polling before yielding the CPU between polls
AWAKE = 1e-4  # seconds of polling before the first sleep
NAP = 5e-5  # shortest sleep, in seconds
GROWTH = 1 / 8  # a sleep lasts this fraction of the time waited so far, up to `longest`


class Backoff:
    """Backoff policy for a polling loop: spin at first, then yield the CPU, then sleep between polls.

    Args:
        awake: Seconds without progress before the loop starts to sleep.
        longest: Maximum duration of one sleep, in seconds. Raise it when many processes may wait for a long time.
    """

    def __init__(self, awake: float = AWAKE, longest: float = NAP) -> None:
        self._awake, self._longest = awake, longest
        self.renew()

    def renew(self) -> None:
        """Reset the backoff after a successful poll, because more events are likely to follow soon."""
        self._since = perf_counter()

    def rest(self) -> None:
        """Spin, yield or sleep after an unsuccessful poll, depending on the time since the last successful one."""
        waited = perf_counter() - self._since
        if waited > self._awake:
            sleep(max(NAP, min(self._longest, GROWTH * waited)))
        elif waited > SPIN:
            os.sched_yield()


def wait_until(test: Callable[[], object]) -> None:
    """Poll `test` until it returns a true value, backing off so that computing ranks keep their cores."""
    if test():
        return
    backoff = Backoff()
    while not test():
        backoff.rest()
