"""Recursive halving-doubling all-reduce, which needs few steps and few bytes on a power-of-two number of ranks."""

from __future__ import annotations

from dataclasses import replace

from hpcdist.algorithms.halving import bit_reversed, fold, halving_steps, kept_by_fold, largest_power
from hpcdist.algorithms.recursive_multiplying import RADIX, quartering
from hpcdist.schedule.algebra import Phases, mirror, relabel, then
from hpcdist.schedule.ir import Schedule, reduce_scatter_to


def scatter_reduce(size: int, radix: int = 2) -> Schedule:
    """Build the reduce-scatter phase: recursive halving among p = 2**k ranks.

    The other size - p ranks first reduce their whole buffer into a neighbour, and are then idle. For `radix` 4,
    see `quartering`.

    Steps: log2(p), and 1 more if size != p.
    Bytes sent per rank: (p - 1) / p * nbytes by the p active ranks, nbytes by the others.
    """
    if radix == RADIX:
        return quartering(size)
    if radix != 2:
        raise ValueError(f"the radix of halving_doubling must be 2 or {RADIX}, got {radix}.")
    p = largest_power(size)
    halving = Schedule(
        "halving scatter_reduce", p, p, halving_steps(p), reduce_scatter_to(bit_reversed(p.bit_length() - 1))
    )
    if size == p:
        return replace(halving, alike=True)
    among_kept = relabel(halving, kept_by_fold(size), size)
    return replace(among_kept, steps=(fold(size, p), *among_kept.steps))


def all_gather(size: int, radix: int = 2) -> Schedule:
    """Build the all-gather phase by recursive doubling.

    If `size` is not a power of two, the ranks that do not take part receive the whole result in a last step.

    Steps and bytes: the same as `scatter_reduce`, with senders and receivers swapped.
    """
    return mirror(scatter_reduce(size, radix), "doubling all_gather")


def halving_doubling(size: int, *, radix: int = 2) -> Schedule:
    """Build an all-reduce by recursive halving and doubling (Rabenseifner's algorithm), for any number of ranks.

    Steps: 2 log2(p), and 2 more if size != p, with p the largest power of two <= size.
    Bytes sent per rank: 2 (p - 1) / p * nbytes. If size != p, ranks paired with a surplus rank send nbytes more.
    With `radix` 4, there are 2 ceil(log2(size) / 2) steps, and no rank is idle or sends its whole buffer.
    Source: Thakur, Rabenseifner and Gropp, Optimization of collective communication operations in MPICH, IJHPCA 19(1),
    2005.

    Compared with MPICH's code (model-labelled), no difference was found. In both, surplus ranks send whole buffers; in
    Rabenseifner's own code, they exchange halves.
    """
    return then(scatter_reduce(size, radix), all_gather(size, radix), "halving_doubling")


PHASES = Phases(scatter_reduce, all_gather)
