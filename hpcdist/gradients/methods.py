"""Ways to add up gradients in fewer bytes, by name."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from hpcdist.codecs import CODECS, codec_of

if TYPE_CHECKING:
    from hpcdist.gradients.bucket_reducers import Sum, Task

DEEP, MAJORITY, LOW_RANK = "dgc", "signsgd", "powersgd"
METHODS = (*(name for name in CODECS if name != "votes"), DEEP, MAJORITY, LOW_RANK)
PART, RANK = "0.001", "2"  # arguments unless told otherwise
SIDE = 256  # of a usual matrix


def check(name: str) -> None:
    """See that there is a method: one of `METHODS`, or with its argument, such as "dgc:0.001".

    Raises:
        ValueError: there is none, or its argument cannot be used.
    """
    family, _, given = name.partition(":")
    if family not in METHODS or name == f"{MAJORITY}:{given}":
        raise ValueError(f"there is no codec {name!r} for gradients; choose from {', '.join(METHODS)}")
    if family == LOW_RANK:
        if not (given or RANK).isdecimal() or not int(given or RANK):
            raise ValueError(f"{name}: the argument must be the rank of the matrices that are sent, 1 or more")
    elif family != MAJORITY:
        codec_of(f"topk:{given or PART}" if family == DEEP else name)


def share_of(name: str, ranks: int) -> float:
    """Bytes of messages over those of the numbers that they stand for; 1 without a codec.

    Args:
        name: See `check`; nothing for gradients as they are.
        ranks: That add them up.
    """
    if not name:
        return 1.0
    if name.startswith(LOW_RANK):
        return 2 * int(name.partition(":")[2] or RANK) / SIDE
    return codec_of(hop(name, ranks)).nbytes(SIDE * SIDE) / (4 * SIDE * SIDE)


def hop(name: str, ranks: int) -> str:
    """The codec of `hpcdist.codecs` that is at work on the way."""
    family, _, given = name.partition(":")
    return {DEEP: f"topk:{given or PART}", MAJORITY: f"votes:{ranks}"}.get(family, name)


def method_of(name: str, warmup: int = 0, clip: float = 0.0) -> Callable[[Task], Sum]:
    """What adds up a bucket.

    Args:
        name: See `check`; nothing for gradients as they are.
        warmup: Steps in which the learning rate warms up. Codecs begin after twice as many; `dgc` begins at once, with
            more of the numbers.
        clip: Largest norm of the gradient, for `dgc`, which sees to it; 0 for any.
    """
    from hpcdist.gradients import (
        bucket_reducers,  # MPI starts with them, and settings are checked without
        low_rank,
    )

    family, _, given = name.partition(":")
    if not name:
        return bucket_reducers.whole
    if family == DEEP:
        return partial(bucket_reducers.DeepCompression, part=float(given or PART), warmup=warmup, clip=clip)

    def late(task: Task) -> Sum:
        if family == MAJORITY:
            made: Sum = bucket_reducers.Majority(task)
        elif family == LOW_RANK:
            made = low_rank.LowRank(task, int(given or RANK))
        else:
            made = bucket_reducers.Coded(task, name)
        made.plain = 2 * warmup
        return made

    return late
