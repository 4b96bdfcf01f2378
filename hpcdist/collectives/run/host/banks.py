"""The shared memory in which the ranks of each node meet and pass data, for a communicator's calls or for a plan."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.run.host.arguments import ALIGNMENT
from hpcdist.device.buffers import address_of
from hpcdist.schedule.hierarchy import Hierarchy
from hpcdist.schedule.unbound import BANK_HEADER, BANKS, CACHE_LINE
from hpcdist.transport.members import Members
from hpcdist.transport.shared_memory import views

BANK_NBYTES = 1 << 17  # the largest bank; the ring banks together fit into an L2 cache
STAGGER = 32  # the flags of this many neighbors lie in different cache sets


def bank_nbytes_for(nbytes: int, hierarchy: Hierarchy) -> int:
    """Return the size of the banks for a plan on `nbytes`. A small array passes through them in one round."""
    copies = 1 if hierarchy.is_flat else 2  # a rank also publishes the partial results of further levels
    needed = BANK_HEADER + copies * (nbytes + hierarchy.size * CACHE_LINE)
    return min(BANK_NBYTES, -(-needed // ALIGNMENT) * ALIGNMENT)


def buffer_nbytes(bank_nbytes: int) -> int:
    """Return the size of one rank's bounce buffer, which holds its banks."""
    return BANKS * bank_nbytes + STAGGER * ALIGNMENT


class Banks:
    """The banks of all neighbors.

    Attributes:
        node: The neighbors.
        memory: This rank's part. The reference keeps the shared allocation alive.
        addresses: Address of each neighbor's first bank.
        processes: Each neighbor's process ID if all ranks may read their neighbors' private memory, or else None.
        turns: This rank's counts of turns; see `EngineLayout`.
    """

    def __init__(self, transport: Members, hierarchy: Hierarchy, memory: NDArray[np.uint8], bank_nbytes: int) -> None:
        """Locate the parts of `memory` that belong to the ranks of this node, and reset this rank's.

        All of them must have done this before any runs a program. If `memory` has the size of `buffer_nbytes`, its
        banks are staggered. Less is enough for barriers, which need only the entry banks' flags.
        """
        self.node = node = hierarchy.node_of(transport.rank, bank_nbytes)
        self.memory: NDArray[np.uint8] | None = memory
        shift = ALIGNMENT if memory.nbytes >= buffer_nbytes(bank_nbytes) else 0
        parts = enumerate(views(transport, memory, node.ranks))
        self.addresses = [address_of(part) + index % STAGGER * shift for index, part in parts]
        self.processes: Sequence[int] | None = None
        self.turns = np.zeros(2, np.uint64)
        own = memory[self.node.me % STAGGER * shift :]
        for start in range(0, BANKS * bank_nbytes, bank_nbytes):
            own[start : start + CACHE_LINE].fill(0)
