"""A sharded optimizer on one node, whose ranks read each other's gradients and write each other's parameters.

The reduce-scatter, the update and the all-gather then become one pass: a rank adds its shard of all gradients in rank
order, updates it, and stores the result in every rank's parameters. A barrier before and after takes the place of the
plans, and the bits are theirs.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.call import calls
from hpcdist.collectives.plan.plan import Plan
from hpcdist.kernels.host_loops import loops_for
from hpcdist.optim.optimizer import Array
from hpcdist.transport.mpi import transport_of
from hpcdist.transport.shared_memory import views


def can_replace(comm: MPI.Intracomm, plans: Sequence[Plan], local: Array) -> bool:
    """Return whether these reduce-scatters of `local` add in rank order through one node's memory. Collective."""
    is_one_node = comm.size > 1 and len(set(transport_of(comm).topology)) == 1
    if not is_one_node or local.itemsize <= 2:
        return False
    if not all(plan.collective.decision.is_direct for plan in plans):
        return False
    return all(comm.allgather(loops_for() is not None))  # the fused pass exists only in C


class NodeShards:
    """The flat gradients and parameters of all ranks, in shared memory. The constructor is collective.

    Args:
        comm: The training ranks.
        master: The parameters to start from.

    Attributes:
        master: This rank's parameters.
        local: This rank's gradient.
        gradients: Those of all ranks.
        other_masters: The other ranks' parameters. Each rank begins with its successor's, which spreads the writes.
        barrier: Returns when all ranks have called it.

    Raises:
        AgreedError: On all ranks, if there is not enough shared memory.
    """

    def __init__(self, comm: MPI.Intracomm, master: Array) -> None:
        transport = transport_of(comm)
        self.master = calls.empty(master.size, master.dtype, comm)
        self.master[...] = master
        self.local = calls.empty(master.size, master.dtype, comm)
        self.gradients = tuple(views(transport, self.local, range(comm.size)))
        others = [(comm.rank + distance) % comm.size for distance in range(1, comm.size)]
        self.other_masters = tuple(views(transport, self.master, others))
        self.barrier = calls.plan(comm, np.zeros(1))
