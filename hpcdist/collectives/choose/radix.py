"""The all-reduces with several partners per step, and what the same-call check between nodes can carry of them.

Between nodes, that check has the messages of `recursive_multiplying`, and small host arrays are sent in them, also if a
call names `recursive_doubling`. A plan has that algorithm's own messages. With one rank per node, the check also
carries the scatter-reduce of `halving_doubling:4`, for arrays of up to about 100 to 240 KiB, depending on the ranks.
"""

from __future__ import annotations

from bisect import bisect
from functools import lru_cache

from hpcdist.algorithms import allreduce
from hpcdist.algorithms.recursive_multiplying import RADIX, quartering
from hpcdist.algorithms.table import MULTIPLYING
from hpcdist.schedule import cost
from hpcdist.schedule.segments import EAGER_MESSAGE

# With its radix, this name differs from any under which a program has registered its own algorithm.
WHOLE_ARRAYS = f"{MULTIPLYING}:{RADIX}"
DOUBLING = "recursive_doubling"  # has the same bits
QUARTERING = f"halving_doubling:{RADIX}"  # its scatter-reduce has the messages of `WHOLE_ARRAYS`
CANDIDATES = (WHOLE_ARRAYS, "circulant:4", "circulant:8", QUARTERING)
RIDERS = (DOUBLING, WHOLE_ARRAYS)  # the algorithms that the same-call check can stand in for
MAX_RIDING = 1 << 15  # bytes of an array that the check carries whole between more than two nodes
MEDIUM = 1 << 21  # bytes; above this, a few latencies no longer matter, and one partner causes the least contention


def keeps_doubling(nodes: int, ranks: int) -> bool:
    """Return whether whole arrays go to one partner per step.

    On four nodes, radix 4 sends three copies instead of two, which is too much for a link that several ranks share.
    """
    return nodes == 1 or nodes == RADIX < ranks


def candidates(nodes: int, ranks: int, nbytes: int) -> tuple[str, ...]:
    """Return those of `CANDIDATES` that "auto" considers between `nodes`, on which the job has `ranks` in all."""
    if nodes <= 2 or nbytes > MEDIUM:
        return ()
    if RADIX < nodes < 8:  # the check and circulant:8 together have the steps of `QUARTERING`, with evener loads
        return CANDIDATES[:-1]
    return CANDIDATES[1:] if keeps_doubling(nodes, ranks) else CANDIDATES


def riding_limit(nodes: int) -> int:
    """Return the bytes up to which the messages of the same-call check can carry the whole array of an all-reduce."""
    return EAGER_MESSAGE if nodes == 2 else MAX_RIDING


@lru_cache(maxsize=16)
def scattering_limit(nodes: int) -> int:
    """Return the bytes up to which those messages can carry the scatter-reduce of `QUARTERING`, or 0."""
    if nodes <= 2:
        return 0
    most_chunks = int(quartering(nodes).steps[0].rows().count.max())
    return nodes * (EAGER_MESSAGE // most_chunks // 32 * 32)  # chunks hold whole elements of up to 32 bytes


@lru_cache(maxsize=16)
def crossover(nodes: int, model: cost.Model) -> int:
    """Return the bytes, in whole KiB, up to which `WHOLE_ARRAYS` is predicted to be as fast as `QUARTERING`."""
    whole, quartered = allreduce(WHOLE_ARRAYS, nodes), allreduce(QUARTERING, nodes)

    def loses(nbytes: int) -> bool:
        return cost.predict(whole, nbytes, model) > cost.predict(quartered, nbytes, model)

    return 1024 * bisect(range(1024, MAX_RIDING + 1, 1024), False, key=loses)


def rides(algorithm: str, nodes: int, nbytes: int) -> bool:
    """Return whether a blocking all-reduce on one rank per node needs no further messages for its same-call check."""
    if algorithm == QUARTERING:
        return nbytes <= scattering_limit(nodes)
    return algorithm in RIDERS and nbytes <= riding_limit(nodes)
