"""Fixed size thresholds with which `algorithm="auto"` makes the choices that selection tables do not cover.

Sizes are those of a collective's whole array, in bytes. docs/algorithms.md lists the resulting choices.
"""

from __future__ import annotations

from hpcdist.tuning.choice import Choice
from hpcdist.util.sizes import format_bytes

RIDING = 1 << 13  # up to here, a blocking call between nodes sends its data with the same-call check
ONE_SHOT = 1 << 10  # bytes that a rank reads from all others, up to which it reduces the whole array itself
ALWAYS_ONE_SHOT = 1 << 8
SHORT_BLOCK = 1 << 15  # bytes per peer, up to which an all-to-all sends to all peers at once
LATENCY_BOUND = {"bcast": 1 << 16, "reduce": 1 << 16, "allgather": 1 << 19, "reduce_scatter": 1 << 19}
MANY_RANKS = 512  # above this, algorithms with one step or message per rank are avoided
RING_CHUNK = 1 << 13  # bytes per rank, below which a tree beats a ring bcast or reduce over many ranks
FEW_RANKS = 4  # up to here, the root of a reduce can read all other ranks' arrays as fast as they are written
SINGLE_COPY = 1 << 14  # bytes per chunk, above which a system call costs less than a second copy


def is_one_shot(size: int, nbytes: int) -> bool:
    """Return whether an all-reduce through shared memory uses `one_shot` and not `two_shot`."""
    return nbytes <= ALWAYS_ONE_SHOT or nbytes * (size - 1) <= ONE_SHOT


def prefers_shared_memory(collective: str, size: int, nbytes: int) -> bool:
    """Return whether a collective other than all-reduce is faster through bounce buffers than with messages."""
    return collective != "reduce" or size <= FEW_RANKS or nbytes <= LATENCY_BOUND[collective]


def prefers_single_copy(collective: str, size: int, nbytes: int) -> bool:
    """Return whether the receivers should read the senders' arrays directly, and not through bounce buffers.

    If many ranks read the same chunk, its one extra copy matters little, and they would contend for its page locks.
    """
    if collective in ("allreduce", "reduce_scatter") or (
        collective in ("bcast", "allgather", "reduce") and size > FEW_RANKS
    ):
        return False
    return nbytes > SINGLE_COPY * (1 if collective in ("bcast", "reduce") else size)


def choose_messages(collective: str, size: int, nbytes: int) -> Choice:
    """Choose the algorithm with which a collective other than all-reduce sends messages.

    Small arrays take a logarithmic number of steps, and large ones the algorithm that sends the fewest bytes.
    """
    if collective in ("gather", "scatter"):
        name = "direct"
    elif collective == "alltoall":
        name = "direct" if nbytes <= SHORT_BLOCK * size else "pairwise"
    elif collective in ("bcast", "reduce"):
        limit = RING_CHUNK * size if size > MANY_RANKS else LATENCY_BOUND[collective]
        name = "tree" if size <= 2 or nbytes <= limit else "ring"
    else:
        name = "circulant" if size > MANY_RANKS or nbytes <= LATENCY_BOUND[collective] else "ring"
    return Choice(name, None, f"the default for {collective} of {format_bytes(nbytes)} over {size} ranks")
