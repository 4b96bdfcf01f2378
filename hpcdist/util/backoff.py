"""Polling with backoff, so that a waiting process does not take CPU time from processes that compute."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from time import perf_counter, sleep

SPIN = 2e-5  # seconds of busy polling before yielding the CPU between polls
AWAKE = 1e-4  # seconds of polling before the first sleep
NAP = 5e-5  # shortest sleep, in seconds
GROWTH = 1 / 8  # a sleep lasts this fraction of the time waited so far, up to `longest`

# The polls of a background thread; see `Pace`.
SHORTEST_INTERVAL = 1e-4  # seconds
LONGEST_INTERVAL = 5e-3
STEP_NBYTES = 1 << 20  # a larger step counts as several, because a socket does not buffer much more
STEPS_PER_SAMPLE = 32  # single steps can seem to take no time, if the other rank has sent early
SECONDS_PER_SAMPLE = 0.1  # fewer steps suffice if they last this long
SAMPLES_PER_PROBE = 64


class Backoff:
    """Backoff policy for a polling loop: spin at first, then yield the CPU, then sleep between polls.

    Args:
        awake: Seconds without progress before the loop starts to sleep.
        longest: Maximum duration of one sleep, in seconds. Raise it when many processes may wait for a long time.
    """

    def __init__(self, awake: float = AWAKE, longest: float = NAP) -> None:
        self._awake, self._longest = awake, longest
        self.renew()

    @classmethod
    def spinning(cls) -> Backoff:
        """Return a policy that never sleeps, for a rank that has its cores to itself and computes on a GPU."""
        return cls(awake=math.inf)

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


def wait_until(test: Callable[[], object], spins: bool = False) -> None:
    """Poll `test` until it returns a true value. Unless it `spins`, the wait soon sleeps between its polls."""
    if test():
        return
    backoff = Backoff.spinning() if spins else Backoff()
    while not test():
        backoff.rest()


class Pace:
    """Fits the polls of a background thread to the observed time of a collective's steps.

    Each poll takes a core from the computation, so a slow link should get few. But rare polls also make transfers
    look slow. Some samples are therefore probes, with the shortest interval, and the latest probe bounds the estimate.

    Args:
        polls_per_step: The default suits one collective at a time, whose link idles from a step's end to the next poll.

    Attributes:
        interval: The seconds between two polls.
    """

    def __init__(self, polls_per_step: int = 8) -> None:
        self._polls_per_step = polls_per_step
        self.interval = SHORTEST_INTERVAL
        self._steps = 0.0  # of the present sample
        self._seconds = 0.0
        self._samples = 0
        self._probed = 0.0  # seconds per step

    def count(self, steps: int, nbytes: int) -> None:
        """Note a completed collective of `steps` dependent steps, in which this rank has sent `nbytes`."""
        self._steps += max(1, steps, nbytes / STEP_NBYTES)

    def end_period(self, seconds: float) -> None:
        """Note that the collectives since the last call have taken `seconds` together."""
        self._seconds += seconds
        if self._steps < STEPS_PER_SAMPLE and self._seconds < SECONDS_PER_SAMPLE:
            return
        per_step = self._seconds / self._steps
        self._steps = 0.0
        self._seconds = 0.0
        self._samples += 1
        if self.interval == SHORTEST_INTERVAL:
            self._probed = per_step
        is_probe_due = self._samples % SAMPLES_PER_PROBE == 0
        wanted = 0.0 if is_probe_due else min(per_step, self._probed) / self._polls_per_step
        self.interval = min(max(wanted, SHORTEST_INTERVAL), LONGEST_INTERVAL)


def is_check_due(count: int, period: int) -> bool:
    """Return whether a costly check should run in call `count`: at 0, at powers of two, and once per `period`."""
    return count.bit_count() <= 1 or count % period == 0
