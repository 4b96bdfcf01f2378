"""The sizes into which messages are cut. They never change the bits of a result.

On RDMA and on the path `aware`, a reduction sends about half a chunk: 64 to 512 KiB from the host, and at least 1 MiB
from a GPU.

On one node segments are large, because each Open MPI message from 4 KiB up costs a rendezvous and a system call. A
program repeats its segments in rounds, so its length and its scratch memory do not grow with the array.
"""

from __future__ import annotations

SEGMENT = 4 << 20  # bytes; the default
EAGER_MESSAGE = 60 << 10  # bytes that Open MPI sends over TCP without a rendezvous, unless its eager limit is changed

# Over TCP, messages within the eager limit keep both directions of a link busy; see `mpi.quirks.eager_limit`. They cost
# two more copies, so on fast links, where the core is the limit, large arrays take up to 1.5 times as long with them.
FAST_LINK = 10e9 / 8  # bytes/s
EAGER_ON_FAST_LINK = 1 << 18  # bytes; the largest array that is sent eagerly there
MAX_EAGER_BUFFER = 1 << 24  # the same for a link whose rate is unknown

# Where a NIC moves the data, a rank can add one segment while the next arrives. A message costs about as much time as
# adding this many bytes: with its rendezvous 7 us at 9 GB/s on a core, and with its launch and event 10 us at 100 GB/s
# on a GPU.
MESSAGE_ON_CORE = 1 << 16
MESSAGE_ON_GPU = 1 << 20
CACHED = 1 << 20  # bytes of a chunk that a core adds in one round, so that it sends the sums from its cache
PAGE = 4096

# A stage that would have more segments, or more bytes, repeats in rounds. Links idle for one latency between rounds.
ROUND_SEGMENTS = 32
ROUND_NBYTES = 1 << 24
LEAST_PER_CHUNK = 2  # segments per round, so that one is reduced while the next arrives


def segment_between_hosts(nbytes: int, eager: int | None, link_rate: float | None = None) -> int:
    """Return the segment size in bytes for messages between hosts.

    Args:
        nbytes: The size of the whole array.
        eager: The eager limit if the transport is Open MPI's TCP, and otherwise None.
        link_rate: The rate of the slowest host's link in bytes/s, if it is known.
    """
    if not eager:
        return SEGMENT
    if link_rate and link_rate < FAST_LINK:
        return min(SEGMENT, eager)
    return min(SEGMENT, eager) if nbytes <= (EAGER_ON_FAST_LINK if link_rate else MAX_EAGER_BUFFER) else SEGMENT


def segment_for_sums(chunk_nbytes: int, parts: int, message_nbytes: int) -> int:
    """Return the segment size for equal `parts` of a chunk, unless their sums would hide less than a message costs."""
    return max(-(-chunk_nbytes // (parts * PAGE)) * PAGE, message_nbytes)


def segments_per_round(chunks: int, segment_nbytes: int) -> int:
    """Return the most segments of each of `chunks` chunks that a program lists."""
    return max(LEAST_PER_CHUNK, min(ROUND_SEGMENTS, ROUND_NBYTES // segment_nbytes) // chunks)
