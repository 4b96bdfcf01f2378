"""Compression codecs for float32 messages, and their lookup by name.

A codec is applied at every hop of a schedule: a rank decodes what it receives, reduces it and encodes the partial sum
again. See `hpcdist.transport.coded`. On a GPU, a codec gives the host's bits, except for the random numbers of qsgd and
terngrad, and for ties in topk.
"""

from __future__ import annotations

from collections.abc import Callable

from hpcdist.codecs.codec import Codec
from hpcdist.codecs.columns import COLUMNS, Columns
from hpcdist.codecs.levels import Levels
from hpcdist.codecs.signs import OneBit
from hpcdist.codecs.sparse import TopK
from hpcdist.codecs.votes import Votes
from hpcdist.kernels.float_mode import in_default_mode

CODECS: dict[str, tuple[Callable[[float], Codec], float, str]] = {
    "blockwise8": (lambda block: Levels(256, int(block)), 256, "the block size"),
    "levels": (lambda base: Levels(int(base), 256), 4, "the number of levels"),
    "multihop": (lambda block: Levels(56, int(block)), 88, "the block size"),
    "onebit": (lambda _: OneBit(), 0, ""),
    "qsgd": (lambda levels: Levels(int(levels), 512, random=True), 15, "the number of levels"),
    "terngrad": (lambda block: Levels(3, int(block), random=True), 80, "the block size"),
    "topk": (TopK, 0.01, "the fraction of values to send"),
    "votes": (lambda most: Votes(int(most)), 127, "the largest integer magnitude"),
}


@in_default_mode
def codec_of(name: str) -> Codec:
    """Create a codec from its name.

    Args:
        name: NAME or NAME:ARGUMENT, such as "topk:0.001". `CODECS` lists the names and their default arguments.

    Returns:
        A new codec instance with its own state.

    Raises:
        ValueError: The name is unknown or the argument is invalid.
    """
    family, _, given = name.partition(":")
    if family == COLUMNS:
        return Columns.parse(given)
    if family not in CODECS:
        raise ValueError(f"unknown codec {name!r}; choose from {', '.join(CODECS)}, or for a plan float16 or bfloat16")
    make, default, what = CODECS[family]
    try:
        return make(float(given) if given else default)
    except (ValueError, ZeroDivisionError, OverflowError) as error:
        raise ValueError(f"{name}: the argument must be {what or 'omitted'}: {error}") from error


__all__ = ["CODECS", "Codec", "codec_of"]
