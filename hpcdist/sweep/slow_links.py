"""Detect nodes with slow network links, so that a sweep can also measure the straggler-aware algorithm."""

from __future__ import annotations

import time
from collections.abc import Sequence
from statistics import median

import numpy as np
from mpi4py import MPI

from hpcdist.sweep.deviation import SLOWER

NBYTES, TIMES = 1 << 20, 7  # message size, and number of round trips per pair
MIN_NODES = 4  # minimum number of nodes for identifying a slow one


def slow_ranks(comm: MPI.Intracomm, topology: Sequence[int]) -> list[int]:
    """Return the ranks on nodes whose links are slower than the other nodes' links. Collective over `comm`.

    One rank per node exchanges messages with the previous and the next node. A node counts as slow only if both
    exchanges are slow.
    """
    nodes = len(set(topology))
    if nodes < MIN_NODES:
        return []
    heads = [topology.index(node) for node in range(nodes)]
    rates = comm.allgather(max(_rates(comm, heads)) if comm.rank in heads else 0.0)
    usual = median(rates[head] for head in heads)
    slow = {topology[head] for head in heads if rates[head] < SLOWER * usual}
    return [rank for rank, node in enumerate(topology) if node in slow]


def _rates(comm: MPI.Intracomm, heads: Sequence[int]) -> list[float]:
    """Measure this rank's round-trip rate [bytes/s] to its two neighbours in `heads`, a list of one rank per node.

    Pairs take turns, so that no rank is in two exchanges at once.
    """
    place, count, found = heads.index(comm.rank), len(heads), []
    pairs = {place: (place + 1) % count, (place - 1) % count: (place - 1) % count}  # pair's first node -> partner
    for turn in range(2 + count % 2):
        for first, partner in pairs.items():
            if turn == (2 if count % 2 and first == count - 1 else first % 2):
                found.append(NBYTES / _seconds(comm, heads[partner]))
    return found


def _seconds(comm: MPI.Intracomm, peer: int) -> float:
    """Return the median round-trip time to `peer` in seconds, as measured by the lower rank.

    The two messages are sent one after the other, because simultaneous ones may be serialized unpredictably.
    """
    message, taken = np.zeros(NBYTES, np.uint8), []
    seconds = np.zeros(1)  # not a Python object, because MPI_Mprobe can fail over libfabric
    for _ in range(TIMES):
        comm.Sendrecv_replace(seconds, peer, source=peer)  # wait until both ranks are ready
        began = time.perf_counter()
        for sender in sorted((comm.rank, peer)):
            (comm.Send if sender == comm.rank else comm.Recv)(message, peer)
        taken.append(time.perf_counter() - began)
    own = median(taken)
    seconds[0] = own
    comm.Sendrecv_replace(seconds, peer, source=peer)
    return own if comm.rank < peer else float(seconds[0])
