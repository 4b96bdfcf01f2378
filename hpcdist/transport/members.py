"""The ranks of a group as the blocking calls see them, with or without MPI."""

from __future__ import annotations

import math
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence, Set
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from hpcdist.mpi.collective_errors import raise_together
from hpcdist.transport import EngineLibrary
from hpcdist.util import watchdog
from hpcdist.util.host.cgroups import quota
from hpcdist.util.host.placement import Placement, placement
from hpcdist.util.recorder import RECORDER, Track, Tracks

AllGather = Callable[[Any], list[Any]]


def is_oversubscribed(affinities: Iterable[Set[int]], ranks: int) -> bool:
    """Return whether the `ranks` ranks of a node share cores, given the CPUs on which each may run."""
    return ranks > min(len(set().union(*affinities)), quota() or math.inf)


class Members(ABC):
    """Ranks that can exchange Python objects for their set-up. Unless a subclass adds that, they send no messages.

    Attributes:
        topology: The node of each rank.
        domains: Each rank's socket, NUMA node and L3 cache; see `Placement`.
        nics: The least number of RDMA ports that a node uses, or 0 over TCP.
        racks: The rack of each rank, or None if they are unknown or no level of their own.
        oversubscribed: Whether the ranks of this node share cores.
        any_oversubscribed: Whether those of any node do.
        eager_limit: The eager limit of messages between nodes, if it is known.
        link_rate: The nominal rate of the slowest node's link in bytes/s, if it is known.
        on_free: Functions that higher layers register to release their state when the group is freed.
        shared_pool: The `SharedMemoryPool`, created on first use.
    """

    rank: int
    size: int
    topology: tuple[int, ...]
    domains: tuple[tuple[int, ...], ...]
    nics: int
    racks: tuple[int, ...] | None = None
    oversubscribed: bool
    any_oversubscribed: bool
    eager_limit: int | None = None
    link_rate: float | None = None
    on_free: list[Callable[[], object]]
    shared_pool: Any = None
    has_messages = False
    _world_ranks: Sequence[int] = ()
    _tracks: Tracks | None = None

    @abstractmethod
    def allgather(self, item: Any) -> list[Any]:
        """Return the Python object `item` of every rank. Collective."""

    def exchange(self, item: Any, what: str) -> list[Any]:
        """All-gather the Python object `item`. Collective.

        `what` describes the purpose for hang reports, which read "waits for all ranks to <what>".
        """
        need = watchdog.Need(what, self.watched_ranks)
        with watchdog.waiting(f"rank {self.rank} of {self.size} waits for all ranks to {what}", need):
            return self.allgather(item)

    def from_rank_0(self, item: Any, what: str) -> Any:
        """Broadcast the Python object `item` from rank 0. Collective."""
        return self.exchange(item, what)[0]

    def any_on_node(self, flags: NDArray[np.int8]) -> NDArray[np.int8]:
        """Return the maximum of `flags` over the ranks of this node. Collective over them."""
        return np.max(self.allgather(flags), axis=0)

    def ranks_of(self, other: Members) -> Sequence[int] | None:
        """Return the number in this group of each rank of `other`, or None if one is not known to be in it."""
        return range(self.size) if other is self else None

    @property
    def freed(self) -> bool:
        """Whether the user has freed the group."""
        return False

    @property
    def watched_ranks(self) -> Sequence[int]:
        """The world ranks among which the watchdog ends a deadlock. Empty if the group's owner ends its own waits."""
        return ()

    @property
    def tolerates_failures(self) -> bool:
        """Whether the job continues after the loss of a rank."""
        return False

    def track(self, tag: int) -> Track | None:
        """Return what records the calls with `tag`, or None while recording is off."""
        if not RECORDER.is_on:
            return None
        if self._tracks is None:
            self._tracks = Tracks(self._recorded_ranks())
        return self._tracks[tag]

    def _recorded_ranks(self) -> Sequence[int]:
        return self._world_ranks

    def free(self) -> None:
        """Release everything that is built on the group, without waiting for other ranks."""
        while self.on_free:
            self.on_free.pop()()
        if self.shared_pool is not None:
            self.shared_pool.free()

    # --- what an engine needs for messages ---

    def take_tag(self) -> int:
        """Allocate a message tag. All ranks must call this in the same order."""
        return 0

    def engine_arguments(self, tag: int) -> EngineLibrary | None:
        """Return the C engine's argument `mpi`, or None if it cannot call this MPI library."""
        return EngineLibrary()

    def reference_arguments(self, tag: int) -> tuple:
        """Return the communicator, the tag and a status object for the Python engine."""
        return None, tag, None

    def free_request(self, handle: int) -> None:
        """Free the request of a message that an engine has abandoned."""
        self._no_messages()

    def error_of(self, code: int) -> Exception:
        """Return the exception for an error code of the message layer."""
        self._no_messages()

    def _no_messages(self) -> NoReturn:
        raise RuntimeError("these ranks send no messages")


class NodeMembers(Members):
    """Processes of one node that need not be MPI ranks. Their collectives can only use shared memory."""

    def __init__(self, rank: int, size: int, allgather: AllGather) -> None:
        """Exchange the processes' placement by `allgather`. Collective.

        Raises:
            AgreedError: On all ranks, if HPCDIST_TOPOLOGY is invalid.
        """
        self.rank, self.size, self._allgather, self.on_free = rank, size, allgather, []
        where, problem = Placement(), None
        try:
            where = placement(rank)
        except ValueError as error:
            problem = str(error)
        me = os.sched_getaffinity(0), where.domains, RECORDER.rank, problem
        everyone = self.exchange(me, "exchange their topology")
        affinities, self.domains, self._world_ranks, problems = zip(*everyone, strict=True)
        raise_together(problems)
        self.topology, self.nics = (0,) * size, 1
        self.oversubscribed = is_oversubscribed(affinities, size)
        self.any_oversubscribed = any(self.exchange(self.oversubscribed, "compare their cores"))

    def allgather(self, item: Any) -> list[Any]:
        """See `Members.allgather`."""
        return self._allgather(item)
