"""Compare ways to place experts on GPUs after their loads change: keep, repair or recompute the placement."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from hpcdist.parallel.experts import balance, repair
from hpcdist.tools.bench.experts.report import ANEW, NEVER, REPAIRED, STALE, PlacementResult

LAYERS, EXPERTS, SLOTS, GPUS = 58, 256, 288, 32  # as in DeepSeek-V3 on 4 nodes of 8 GPUs
DRIFTS = (0.05, 0.3)


def _lognormal(sigma: float) -> Callable[[Generator], NDArray]:
    return lambda rng: rng.lognormal(0, sigma, (LAYERS, EXPERTS))


def _zipf(rng: Generator) -> NDArray:
    return rng.permuted(np.tile(np.arange(1, EXPERTS + 1) ** -1.2, (LAYERS, 1)), axis=1)


LOADS = {"lognormal, 0.5": _lognormal(0.5), "lognormal, 1": _lognormal(1.0), "Zipf, 1.2": _zipf}


def busiest(phy2log: NDArray, load: NDArray, gpus: int) -> NDArray:
    """Return the maximum GPU load divided by the mean, per layer. Replicas of an expert split its load evenly.

    `phy2log[layer]` gives the expert of each replica, GPU by GPU. `load[layer]` gives the load of each expert.
    """
    layers, experts = load.shape
    count = np.stack([np.bincount(slots, minlength=experts) for slots in phy2log])
    sums = np.take_along_axis(load / count, phy2log, axis=1).reshape(layers, gpus, -1).sum(axis=2)
    return sums.max(axis=1) / sums.mean(axis=1)


def placements() -> Iterator[PlacementResult]:
    """Yield the GPU load balance with a kept, a repaired and a recomputed expert placement.

    There is one result per synthetic load distribution and amount of random load change. The results are deterministic.
    """
    for name, draw in LOADS.items():
        for drift in DRIFTS:
            rng = np.random.default_rng(0)
            load = draw(rng)
            before = balance(load, SLOTS, 1, 1, GPUS, apart=True)[0]
            load = load * rng.lognormal(0, drift, load.shape)
            anew = balance(load, SLOTS, 1, 1, GPUS, apart=True)[0]
            found = {STALE: before, REPAIRED: repair(before, load, GPUS), ANEW: anew}
            changed = {strategy: float((each != before).mean()) for strategy, each in found.items()}
            placed = {NEVER: np.tile(np.arange(EXPERTS), (LAYERS, 1)), **found}
            means = {strategy: float(busiest(each, load, GPUS).mean()) for strategy, each in placed.items()}
            yield PlacementResult(name, drift, means, changed)
