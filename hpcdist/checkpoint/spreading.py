"""Give all ranks the bytes that some of them hold, so that each byte enters a node once.

MPI's own collectives may ignore the nodes: Open MPI's `MPI_Ibcast` sends a node a copy for each of its ranks. So they
serve only within a node, and the first ranks of the nodes run hpcdist's all-gather.
"""

from __future__ import annotations

import pickle
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate
from operator import itemgetter
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.call import calls
from hpcdist.mpi.comm_cache import CommCache
from hpcdist.mpi.failures import revoke_with_parent
from hpcdist.mpi.world import leader_of, node_of
from hpcdist.util.host.placement import numbered

AT_ONCE = 256 << 20  # bytes per exchange, for which a node's first rank needs a buffer
LARGE = 1 << 20  # bytes from which a piece is broadcast in place within a node, instead of being packed
SHORT_PICKLE = 1 << 14  # bytes
LONGEST_RING = 64  # nodes; more run circulant, which has fewer steps
POLLS = 20  # in a row, because each moves a transfer only one stage on
PAUSE = 0.0005  # seconds between such bursts

Held = tuple[int, NDArray[np.uint8]]  # a rank, and memory that is filled on that rank


class Nodes:
    """A communicator's `topology`, the ranks of the `own` node, and the `leaders`, which are the first of each node."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.own = node_of(comm)
        self.topology = numbered(comm.allgather(leader_of(comm, self.own)))
        is_leader = self.own.rank == 0 and self.own.size < comm.size
        leaders: Any = comm.Split(0 if is_leader else MPI.UNDEFINED)
        self.leaders = revoke_with_parent(leaders, comm)
        neighbours = (rank for rank, node in enumerate(self.topology) if node == self.topology[comm.rank])
        self.local_rank = {rank: local for local, rank in enumerate(neighbours)}

    def free(self) -> None:
        """Release the communicators."""
        self.own.free()
        self.leaders.free()


_NODES = CommCache(Nodes.free)


def nodes_of(comm: MPI.Intracomm) -> Nodes:
    """Return the nodes of `comm`. The first call is collective."""
    return _NODES.lookup(comm) or _NODES.store(comm, Nodes(getattr(comm, "unwrapped", comm)))


def batches_of(sizes: Sequence[int]) -> Iterator[slice]:
    """Group consecutive pieces of `sizes` bytes up to `AT_ONCE`. A larger piece is a batch by itself."""
    ends = [0, *accumulate(sizes)]
    first = 0
    while first < len(sizes):
        end = max(first + 1, bisect_right(ends, ends[first] + AT_ONCE) - 1)
        yield slice(first, end)
        first = end


def spread_bytes(comm: MPI.Intracomm, pieces: Sequence[Held], is_reading: Callable[[], bool] = bool) -> None:
    """Fill `pieces` on all ranks. Collective. Waits sleep while `is_reading` says that a thread needs the core."""
    nodes = nodes_of(comm)
    local_rank = nodes.local_rank
    cut = [(rank, memory[at : at + AT_ONCE]) for rank, memory in pieces for at in range(0, len(memory), AT_ONCE)]
    for part in batches_of([len(memory) for _, memory in cut]):
        batch = cut[part]
        _within(nodes.own, [(local_rank[rank], memory) for rank, memory in batch if rank in local_rank], is_reading)
        if leaders := nodes.leaders:
            algorithm = "ring" if leaders.size <= LONGEST_RING else "circulant"
            by_node = [(nodes.topology[rank], memory) for rank, memory in batch]
            _packed(leaders, by_node, partial(calls.allgather, leaders, algorithm=algorithm))
        _within(nodes.own, [(0, memory) for rank, memory in batch if rank not in local_rank], is_reading)


def allgather_objects(comm: MPI.Intracomm, item: Any) -> list[Any]:
    """Act like `comm.allgather`, for objects that may hold large arrays."""
    own = pickle.dumps(item, pickle.HIGHEST_PROTOCOL)
    pickles = comm.allgather(own if len(own) < SHORT_PICKLE else len(own))
    if long := [rank for rank, each in enumerate(pickles) if isinstance(each, int)]:
        for rank in long:
            pickles[rank] = np.frombuffer(bytearray(own if rank == comm.rank else pickles[rank]), np.uint8)
        spread_bytes(comm, [(rank, pickles[rank]) for rank in long])
    return [*map(pickle.loads, pickles)]


def _within(node: MPI.Intracomm, pieces: Sequence[Held], is_reading: Callable[[], bool]) -> None:
    def wait(request: MPI.Request) -> None:
        while is_reading() and not any(request.Test() for _ in range(POLLS)):
            time.sleep(PAUSE)
        request.Wait()

    requests = [node.Ibcast(memory, rank) for rank, memory in pieces if len(memory) >= LARGE]
    if node.size > 1 and (small := [(rank, memory) for rank, memory in pieces if len(memory) < LARGE]):
        _packed(node, small, lambda packed, counts: wait(node.Iallgatherv(MPI.IN_PLACE, [packed, counts])))
    for request in requests:
        wait(request)


def _packed(comm: MPI.Intracomm, pieces: Sequence[Held], allgather: Callable[..., object]) -> None:
    pieces = sorted(pieces, key=itemgetter(0))
    starts = [0, *accumulate(len(memory) for _, memory in pieces)]
    packed = np.empty(starts[-1], np.uint8)
    counts = [0] * comm.size
    for (rank, memory), start in zip(pieces, starts, strict=False):
        counts[rank] += len(memory)
        if rank == comm.rank:
            packed[start : start + len(memory)] = memory
    allgather(packed, counts=counts)
    for (rank, memory), start in zip(pieces, starts, strict=False):
        if rank != comm.rank:
            memory[:] = packed[start : start + len(memory)]
