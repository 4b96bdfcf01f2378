"""Who counts, and by how much: one pure function, of which all ways to train together are settings.

Workers send updates of a part of the parameters to the server that owns it. `Merge.decide` is told which have come,
who lives, and what time it is, and says which of them are merged into the next version, or until when to wait. The
deadline that adapts, the median of the last times and some median absolute deviations, is what users of hivemind asked
for (github.com/learning-at-home/hivemind/issues/676).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

PRESENT, LIVING = "present", "living"
SAMPLES, TEMPO = "samples", "tempo"
USUAL = 10  # times the median time of an update, that a worker has in any case before it is taken for lost


class Arrival(NamedTuple):
    """An update that has come and waits to be merged.

    Attributes:
        worker: Who sent it.
        number: Counts the updates that this worker has sent of this part, from 1 on.
        samples: That it has learnt from since its last one.
        steps: In which it did.
        version: Of the part, with which it began.
    """

    worker: int
    number: int
    samples: int
    steps: int
    version: int


@dataclass(frozen=True)
class Known:
    """All that a decision depends on.

    Attributes:
        arrived: Updates, in the order in which they came.
        living: Worker -> since when it has been at work on its next update [s].
        version: The last one of the part.
        times: How long the last updates of all workers took [s].
    """

    arrived: Sequence[Arrival]
    living: Mapping[int, float]
    version: int
    times: Sequence[float] = ()


@dataclass(frozen=True)
class Merge:
    """When updates are merged, and how much each counts.

    Attributes:
        quorum: Part of the living workers whose updates must have come; 0 for any single one.
        grace: Once there is a quorum, others have the usual time of an update and so much more [s]; 0 for none.
        deviations: Instead of that, or besides: so many times the median absolute deviation of the last times.
        patience: Without a quorum, after so long a worker is taken for lost until it comes again [s].
        staleness: Versions that an update may be behind; one that is older does not count. -1 for any.
        ahead: Updates that a worker may be ahead of the slowest one, before it must wait for that; -1 for any.
        by: Weights are as the `samples` of an update, or as its `tempo`, which is samples times samples per step.
        of: The weights of all who are `present` add up to 1; or those of all `living` would, if all had come.
        fade: Whether an update counts at most in inverse proportion to the versions that it is behind.
    """

    quorum: float = 1.0
    grace: float = 0.0
    deviations: float = 0.0
    patience: float = 60.0
    staleness: int = -1
    ahead: int = -1
    by: str = SAMPLES
    of: str = PRESENT
    fade: bool = False

    def decide(self, known: Known, now: float) -> dict[Arrival, float] | float:
        """The updates that are merged now, with their weights; or until when to wait for more [s]."""
        fresh = [each for each in known.arrived if self.counts(each, known.version)]
        if not fresh:
            return math.inf
        came = {each.worker for each in known.arrived}
        missing = [since for worker, since in known.living.items() if worker not in came]
        enough = sum(each.worker in known.living for each in fresh) >= self.quorum * len(known.living)
        due = max(missing, default=-math.inf) + (self._window if enough else self.limit)(known.times)
        return due if now < due else self._weights(fresh, known)

    def counts(self, update: Arrival, version: int) -> bool:
        """Whether an update is not too old for a part of this version."""
        return self.staleness < 0 or version - update.version <= self.staleness

    def goes_on(self, clock: int, clocks: Mapping[int, int]) -> bool:
        """Whether a worker that has sent so many updates may go on, or must wait for the slowest.

        Q. Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server", NIPS 2013.

        Args:
            clock: Its updates.
            clocks: Those of all workers that live and are not taken for lost.
        """
        return self.ahead < 0 or clock - min(clocks.values(), default=clock) <= self.ahead

    def limit(self, times: Sequence[float]) -> float:
        """After how long a worker is taken for lost, given the last times of updates [s]."""
        return max(self.patience, USUAL * median(times or [0.0]))

    def _window(self, times: Sequence[float]) -> float:
        """How long a worker has for an update, once there is a quorum [s]."""
        if not (self.grace or self.deviations):
            return -math.inf
        if not times:
            return self.patience
        usual = median(times)
        return usual + self.grace + self.deviations * median(abs(each - usual) for each in times)

    def _weights(self, fresh: Sequence[Arrival], known: Known) -> dict[Arrival, float]:
        """How much each counts."""
        sizes = [each.samples * (each.samples / each.steps if self.by == TEMPO else 1.0) for each in fresh]
        whole = sum(sizes)
        # as if the others had come, and were like these
        least = max(1.0, len(known.living) / len(fresh)) if self.of == LIVING else 1.0
        divisors = [max(least, known.version - each.version) if self.fade else least for each in fresh]
        return {each: size / whole / by for each, size, by in zip(fresh, sizes, divisors, strict=True)}
