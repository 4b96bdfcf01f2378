"""Compression codecs for float32 messages, and their lookup by name.

A codec is applied at every hop of a schedule: a rank decodes what it receives, reduces it and encodes the partial sum
again. See `hpcdist.transport.coded`. On a GPU, a codec gives the host's bits, except for the random numbers of qsgd and
terngrad, and for ties in topk.

`levels` takes 3 to 256 levels, and `qsgd` an odd number. Codecs below 16 bits run in Python, without shared memory.
The 16-bit codecs, `qsgd`, `terngrad` and `signsgd` have no error feedback, and `--preset` takes no 16-bit codec.

Early gradients are the largest, so in training the codecs below 16 bits, except `dgc`, start after twice the warm-up
steps. `topk`, `dgc` and `powersgd` delay updates, and `terngrad` adds noise, which is why they can diverge. `onebit`
has a default momentum of 0.7, and a higher one draws a warning; with the DDP hook, set it in your optimizer.

The default checkpoints of `hpcdist train`, and that of a stop, store each rank's residuals if all fit into 1 GiB. Any
other save sums and redistributes them, which changes the run's later bits. A partner copy sends the residuals
uncompressed, so `job.sbatch --restarts` makes copies rarer by the compression ratio, and none if checkpoints come
sooner.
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
