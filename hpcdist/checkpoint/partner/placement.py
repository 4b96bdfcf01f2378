"""Assign each rank a partner rank that stores a replica of its in-memory checkpoint shard, and transfer the shards.

Transfers use hpcdist's point-to-point transport. Shards are sent in segments, receives are posted first, and message
lengths are checked.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from hpcdist.algorithms.hierarchical import members
from hpcdist.transport import TransferError, Transport
from hpcdist.util import watchdog


@dataclass(frozen=True)
class RankPlacement:
    """Tells a rank which ranks share its node, and which rank stores the replica of each checkpoint shard.

    `topology` holds the node number of every rank.
    """

    rank: int
    topology: tuple[int, ...]

    @cached_property
    def neighbours(self) -> list[int]:
        """The ranks on this rank's node, including itself."""
        return [rank for rank, node in enumerate(self.topology) if node == self.topology[self.rank]]

    @property
    def leads(self) -> bool:
        """Whether this is the lowest rank on its node.

        That rank manages the node's in-memory checkpoint directories.
        """
        return self.rank == self.neighbours[0]

    @cached_property
    def partners(self) -> list[int]:
        """For each rank, the partner rank that stores the second copy of its shard."""
        return partners(self.topology)

    def kept(self, rank: int) -> list[int]:
        """Return the other ranks for which `rank` stores a replica of their checkpoint shard."""
        return [other for other, partner in enumerate(self.partners) if partner == rank != other]


def partners(topology: Sequence[int]) -> list[int]:
    """Return each rank's partner: the rank that stores a replica of its checkpoint shard.

    With N nodes, the partner is on the node N/2 further on, because nodes that fail together (a rack, for example)
    usually have adjacent numbers. If N is even, the nodes form mutual pairs, which minimizes the two-node failures that
    lose a shard. On a single node, the partner is the next rank.
    """
    nodes = members(topology)
    found = list(range(len(topology)))
    for number, ranks in enumerate(nodes):
        others = nodes[(number + len(nodes) // 2) % len(nodes)]
        for place, rank in enumerate(ranks):
            found[rank] = others[(place + (len(nodes) == 1)) % len(others)]
    return found


SEGMENT = 16 << 20  # maximum bytes per message; larger ones are no faster, and some MPI libraries have 32-bit counts
TAG = 0  # the communicator is private, so one tag is enough


def segments(memory: NDArray[np.uint8]) -> Iterator[NDArray[np.uint8]]:
    """Split a byte buffer into views of at most `SEGMENT` bytes, one per message."""
    for start in range(0, memory.nbytes, SEGMENT):
        yield memory[start : start + SEGMENT]


def exchange(
    transport: Transport,
    outgoing: Mapping[int, NDArray[np.uint8]],
    incoming: Mapping[int, NDArray[np.uint8]],
) -> TransferError | None:
    """Send the `outgoing` buffers and receive into the `incoming` buffers, both keyed by peer rank.

    Returns:
        The error for the first message with an unexpected length, or None. All requests complete in either case.
    """
    receives = [transport.receive(part, peer, TAG) for peer, memory in incoming.items() for part in segments(memory)]
    sends = [transport.send(part, peer, TAG) for peer, memory in outgoing.items() for part in segments(memory)]
    requests = [*receives, *sends]
    first_error = None
    for request in requests:
        request.start()
    with watchdog.waiting(f"rank {transport.rank} of {transport.size} exchanges partner copies"):
        for request in requests:
            try:
                request.wait()
            except TransferError as error:
                first_error = first_error or error
    for request in requests:
        request.free()
    return first_error
