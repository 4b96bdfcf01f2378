"""Ping-pong benchmark: point-to-point latency and bandwidth between two ranks.

The sweep measures one pair within a node and one pair across nodes, if such pairs exist. The other ranks sleep.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from mpi4py import MPI

from hpcdist.device import Accelerator
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import on_all
from hpcdist.sweep.baselines import Call, copier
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


def call(comm: MPI.Intracomm, pair: Pair, source: Any, target: Any, staging: Accelerator | None = None) -> Call:
    """Return a function that performs one round trip between the ranks of `pair`, and does nothing on other ranks.

    With `staging`, the buffers are on that device, and each message passes through pinned host memory. Collective.
    """
    peer = sum(pair) - comm.rank
    send: list[Call] = [partial(comm.Send, source, peer)]
    receive: list[Call] = [partial(comm.Recv, target, peer)]
    if staging:
        pinned = on_all(comm, lambda: staging.pinned(source.size, source.dtype))
        send = [copier(staging, pinned, source), partial(comm.Send, pinned, peer)]
        receive = [partial(comm.Recv, pinned, peer), copier(staging, target, pinned)]
    steps = {pair[0]: send + receive, pair[1]: receive + send}.get(comm.rank, [])

    def there_and_back() -> None:
        for step in steps:
            step()

    return there_and_back
