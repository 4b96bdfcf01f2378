"""Ping-pong benchmark: point-to-point latency and bandwidth between two ranks.

The sweep measures one pair within a node and one pair across nodes, if such pairs exist. The other ranks sleep.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.errors import AgreedError
from hpcdist.sweep.collectives import COLLECTIVES, PINGPONG

Pair = tuple[int, int]


def names(topology: Sequence[int]) -> tuple[str, ...]:
    """Return the names of the rank pairs to measure, such as "MPI_Send 0-1".

    Raises:
        AgreedError: If there is only one rank.
    """
    if len(topology) == 1:
        raise AgreedError("--collective pingpong needs at least 2 ranks, got 1; launch with hpcdist run -n 2")
    first = {node: topology.index(node) for node in set(topology)}
    inside = ((first[node], rank) for rank, node in enumerate(topology) if first[node] != rank)
    between = ((0, rank) for node, rank in sorted(first.items()) if rank)
    found = [next(pairs, None) for pairs in (inside, between)]
    return tuple(f"{COLLECTIVES[PINGPONG].library} {pair[0]}-{pair[1]}" for pair in found if pair)


def pair_of(name: str) -> Pair:
    """Parse the two ranks from a name such as "MPI_Send 0-1"."""
    first, second = name.split()[1].split("-")
    return int(first), int(second)


def call(comm: MPI.Intracomm, pair: Pair, source: NDArray, target: NDArray) -> Callable[[], object]:
    """Return a function that performs one round trip between the ranks of `pair`, and does nothing on other ranks."""
    if comm.rank not in pair:
        return lambda: None
    leads, peer = comm.rank == pair[0], sum(pair) - comm.rank

    def there_and_back() -> None:
        if leads:
            comm.Send(source, peer)
        comm.Recv(target, peer)
        if not leads:
            comm.Send(source, peer)

    return there_and_back
