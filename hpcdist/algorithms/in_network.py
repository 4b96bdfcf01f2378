"""In-network all-reduce, as in SHARP: switches reduce data on the way up the tree and broadcast it on the way down.

Each rank sends and receives its buffer once, half the traffic of a host-based algorithm. Switch memory limits the
number of concurrent groups; further groups fall back to a host-based algorithm.

Switches are modelled as extra ranks that contribute nothing, numbered after the real ranks. The buffer is pipelined in
pieces, so all switches work concurrently. These schedules are only verified and simulated; they cannot be executed.

Source: R. Graham et al., "Scalable Hierarchical Aggregation Protocol (SHARP)", COM-HPC 2016.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcdist.algorithms.multi_channel import Channels, between_heads
from hpcdist.schedule.algebra import backwards
from hpcdist.schedule.ir import Contract, Rows, Schedule, Step

PACKET = 2048  # bytes that a switch reduces per packet: 256 on Switch-IB 2, 2048 on Quantum
STREAMED = 16384  # switches use streaming aggregation above this size in bytes
PIECES = 32  # number of pipeline pieces that model streaming aggregation


def pieces_of(nbytes: int, packet: int = PACKET) -> int:
    """Return the number of chunks into which a buffer of `nbytes` is split for pipelined reduction in switches."""
    return PIECES if nbytes > STREAMED else max(1, -(-nbytes // packet))


def in_network(size: int, topology: Sequence[int] | None = None, pieces: int = PIECES) -> Schedule:
    """Build an all-reduce performed by leaf switches, plus one root switch if there are several leaves.

    Args:
        size: Number of ranks, not counting switches.
        topology: The leaf switch of each rank. Default: one switch for all ranks.
        pieces: Number of pipeline pieces into which the buffer is split.
    """
    leaves = np.unique(np.zeros(size, int) if topology is None else topology, return_inverse=True)[1] + size
    switches = int(leaves.max()) + 1 - size
    root = size + switches
    ranks = np.arange(size)
    up, down = [(ranks, leaves)], [(leaves, ranks)]
    if switches > 1:
        between = np.arange(size, root)
        up, down = [*up, (between, np.full(switches, root))], [(np.full(switches, root), between), *down]
    hops = [(*pair, True) for pair in up] + [(*pair, False) for pair in down]
    steps = []
    for number in range(pieces + len(hops) - 1):
        going = [(hop, number - late) for late, hop in enumerate(hops) if 0 <= number - late < pieces]
        rows = [Rows.of(src, dst, piece, reduce=adds) for (src, dst, adds), piece in going]
        steps.append(Step.of(Rows.concatenate(rows)))
    everyone = root + (switches > 1)
    holds = np.arange(everyone)[:, np.newaxis] < np.full(pieces, size)
    return Schedule("in_network", everyone, pieces, steps, Contract("switched", holders=(holds, holds)))


def nvls(channels: Channels) -> Schedule:
    """Build an all-reduce with NVLink SHARP (NVLS), in which the NVSwitches of each NVLink domain reduce and multicast.

    The head rank of each channel reads its part of the domain's sum from the switch, all-reduces it with the other
    domains over a double binary tree, and multicasts the result. Domain d has the switch `channels.size + d`.
    """
    size, chunks, heads = channels.size, 2 * channels.count, channels.heads()
    domains = np.arange(len(channels.sizes))
    everyone, switch = size + len(domains), size + np.repeat(domains, channels.sizes)
    to_switch = Step.of(Rows.of(channels.rings()[0], switch, 0, count=chunks, reduce=True))
    first = np.repeat(2 * np.arange(channels.count), len(domains))
    to_heads = Step.of(Rows.of(size + np.tile(domains, channels.count), heads.ravel(), first, count=2, reduce=False))
    steps = (to_switch, to_heads, *between_heads(heads, everyone), *backwards([to_switch, to_heads]))
    holds = np.broadcast_to(np.arange(everyone)[:, np.newaxis] < size, (everyone, chunks))
    return Schedule("nvls", everyone, chunks, steps, Contract("switched", holders=(holds, holds)))
