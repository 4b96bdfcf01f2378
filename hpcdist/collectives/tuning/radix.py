"""Let "auto" take steps with several partners between nodes, where a further message costs less than a latency."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache

from hpcdist.algorithms import allreduce
from hpcdist.algorithms.recursive_multiplying import RADIX
from hpcdist.algorithms.table import MULTIPLYING
from hpcdist.simulate import cost
from hpcdist.util.sizes import format_bytes

# With its radix, this name differs from any under which a program has registered its own algorithm.
WHOLE_ARRAYS = f"{MULTIPLYING}:{RADIX}"
DOUBLING = "recursive_doubling"  # has the same bits
QUARTERING = f"halving_doubling:{RADIX}"  # on a power of two, its scatter-reduce has the messages of `WHOLE_ARRAYS`
CANDIDATES = (WHOLE_ARRAYS, "circulant:4", "circulant:8", QUARTERING)
MAX_RIDING = 1 << 15  # bytes in a message of the same-call check; below the eager limits of TCP transports
MEDIUM = 1 << 21  # bytes; above this, a few latencies no longer matter, and one partner causes the least contention

# The time of a further message in a step, over that of the first. On InfiniBand, barriers of radix 2, 4 and 8 give 0.16
# to 0.22 (github.com/openucx/ucc/pull/915). Over TCP at 10 Gbit/s, osu_bw sends a small message every 2 to 3.2 us, or
# 0.08 to 0.13 of the model's latency (github.com/open-mpi/ompi/pull/3421, github.com/pmodels/mpich/issues/2635).
FURTHER_MESSAGE = 0.2


def keeps_doubling(nodes: int, ranks: int) -> bool:
    """Return whether whole arrays go to one partner per step.

    On four nodes, radix 4 sends three copies instead of two, which is too much for a link that several ranks share.
    """
    return nodes == 1 or nodes == RADIX < ranks


def scatters_with_check(ranks: int, nbytes: int) -> bool:
    """Return whether the messages of the same-call check between nodes can carry the scatter-reduce of `QUARTERING`."""
    return ranks >= RADIX and ranks.bit_count() == 1 and nbytes <= RADIX * MAX_RIDING


@lru_cache(maxsize=256)
def faster_than(usual: str, nodes: int, nbytes: int, model: cost.Model, keeps_bits: bool) -> tuple[str, str] | None:
    """Return the fastest all-reduce of `CANDIDATES` with the reason, or None if `usual` is predicted to be as fast.

    Args:
        usual: The best algorithm with one partner per step.
        nodes: The number of nodes, each of which counts as one rank.
        nbytes: The size of the array.
        model: Describes the links.
        keeps_bits: Whether the result must be rounded as by `usual`.
    """
    if nodes <= 2 or nbytes > MEDIUM or (keeps_bits and usual != DOUBLING):
        return None
    overlapping = replace(model, gap=FURTHER_MESSAGE * model.alpha)
    names = (usual, WHOLE_ARRAYS) if keeps_bits else (usual, *CANDIDATES)
    seconds = {name: cost.predict(allreduce(name, nodes), nbytes, overlapping) for name in names}
    best = min(names, key=seconds.__getitem__)
    if best == usual:
        return None
    times = f"{seconds[best] * 1e6:.4g} us for {format_bytes(nbytes)}, and {usual} {seconds[usual] * 1e6:.4g} us"
    return best, f"where a step's messages overlap, {best} takes {times}"
