"""The all-reduce for the codecs that round stochastically. Their papers round each rank's gradient once.

"direct" rounds that, and then the sum. The others round each partial sum, so their error grows with the ranks.
"""

from __future__ import annotations

from hpcdist.collectives.agree.call_info import warn_once

DIRECT = "direct"
STOCHASTIC_CODECS = ("qsgd", "terngrad")


def needs_direct(codec: str, size: int) -> bool:
    """Return whether another algorithm than "direct" would multiply the error of `codec` on `size` ranks."""
    return size > 2 and codec.partition(":")[0] in STOCHASTIC_CODECS


def warn_of_hops(codec: str, algorithm: str, rank: int, size: int) -> None:
    """Warn on rank 0 if `algorithm` multiplies the error of `codec`."""
    if rank == 0 and algorithm != DIRECT and needs_direct(codec, size):
        warn_once(
            f"hpcdist: warning: {algorithm} rounds each partial sum again, which multiplies the error of {codec} on "
            f"{size} ranks; the algorithm {DIRECT}, which auto chooses for a new run, rounds only twice"
        )
