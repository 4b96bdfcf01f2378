"""Sums that are not begun again when ranks die: each part of the schedule is taken by a group of replicas."""

from __future__ import annotations

import atexit
from collections.abc import Sequence
from contextlib import suppress

from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist import algorithms
from hpcdist.algorithms import SHARED
from hpcdist.collectives.signature import problem_of_buffers
from hpcdist.device import accelerator_of
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.faults.replication.program import ReplicatedProgram
from hpcdist.faults.replication.replica import Replica
from hpcdist.kernels.reduce import OPS
from hpcdist.mpi.collective_errors import agree_on
from hpcdist.mpi.failures import survives
from hpcdist.mpi.world import abort_on_error, topology_of
from hpcdist.transport.messenger import MpiMessenger
from hpcdist.util.backoff import wait_until


class Replicated:
    """Ranks in groups, each of which contributes once to a sum, as long as a majority of it lives. Collective to make.

    Args:
        comm: All ranks.
        replicas: Ranks of a group: 3, of which one may die, or 5, of which two may.
        by_data: Whether a group's log has all that the group contributes and is sent, and not its checksums only. Then
            ranks of a group may contribute different numbers, of which those of its leader count.

    Raises:
        ArgumentError: this MPI has no ULFM, or was started without; or the ranks do not make such groups.

    Attributes:
        group: That of this rank, as which it counts: the first group has the part of rank 0.
        size: How many groups there are.
        groups: The ranks of each.
        apart: Whether no host has two ranks of a group, so that all ranks of a host may die. It is so unless a host has
            more ranks than there are groups.
    """

    def __init__(self, comm: MPI.Intracomm, replicas: int = 3, *, by_data: bool = False) -> None:
        agree_on(comm, {"replicas": replicas, "by_data": by_data}, ArgumentError)
        if not survives():
            raise ArgumentError(
                "this MPI ends a job that loses a rank; start it with: hpcdist run --survive, or mpirun --with-ft ulfm"
            )
        if replicas not in (3, 5) or comm.size % replicas:
            raise ArgumentError(f"{comm.size} ranks do not make groups of {replicas}; groups are of 3 or 5 replicas")
        abort_on_error()
        hosts = topology_of(comm)
        self.groups = spread(hosts, replicas)
        self.size = len(self.groups)
        self.apart = all(len({hosts[rank] for rank in ranks}) == replicas for ranks in self.groups)
        self._replica = Replica(self.groups, MpiMessenger(comm), by_data)
        self.group = self._replica.group
        atexit.register(self.close)

    def plan(self, buffer: NDArray, op: str = "sum", algorithm: str = "binary_blocks") -> ReplicatedProgram:
        """Bind an all-reduce in place. `plan()` runs it; `plan.start()`, `plan.test()` and `plan.wait()` do not block.

        All ranks must run the same plans in the same order, one after the other.

        Args:
            buffer: What the group contributes, the same on its ranks, and then the result, the same on all ranks.
            op: See `hpcdist.plan`.
            algorithm: Any that sends messages.

        Raises:
            ArgumentError: an argument cannot be used.
        """
        if problem := problem_of_buffers("allreduce", buffer, None) or self._problem(buffer, op, algorithm):
            raise ArgumentError(problem)
        try:
            schedule = algorithms.allreduce(algorithms.settled(algorithm, self.size, None), self.size)
        except ValueError as error:
            raise ArgumentError(str(error)) from None
        return ReplicatedProgram(self._replica, schedule, buffer, op)

    def close(self) -> None:
        """Wait until nobody who is alive needs this rank; done at the end of the program if not before. Collective."""
        atexit.unregister(self.close)
        replica = self._replica
        replica.leave()
        with suppress(AgreedError):  # of which all have heard
            wait_until(lambda: (replica.look(), replica.is_free())[1])

    def _problem(self, buffer: NDArray, op: str, algorithm: str) -> str | None:
        if accelerator_of(buffer):
            return "buffer is in device memory; logs and copies are in host memory, so copy it there first"
        if op not in OPS:
            return f"there is no operation {op!r}; choose from {', '.join(OPS)}"
        if algorithm.partition(":")[0] in ("auto", SHARED, "hierarchical", "one_shot", "two_shot"):
            return f"{algorithm} does not say which messages to send; choose ring or another"
        return None


def spread(hosts: Sequence[int], replicas: int) -> list[list[int]]:
    """The ranks of each group, on different hosts if that can be.

    In the order of hosts every group gets a rank before any gets its second one. So two ranks of a group are on one
    host only if that has more ranks than there are groups, when some group must have two there.

    Args:
        hosts: The host of each rank.
        replicas: Ranks of a group.
    """
    ranks = sorted(range(len(hosts)), key=lambda rank: (hosts[rank], rank))
    size = len(ranks) // replicas
    return [ranks[group::size] for group in range(size)]
