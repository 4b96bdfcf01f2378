"""Multi-channel rings and trees, which use every NIC of a node.

A single ring leaves each node through one rank, and so through one NIC. Here the buffer is divided among several
channels, as in NCCL. Each channel is a ring or a tree of its own, and enters the nodes at a different local rank.

Source: S. Jeaugey, "Massively Scale Your Deep Learning Training with NCCL 2.4", NVIDIA Technical Blog, 2019.

`CHANNELS`, up to 64, is the number of parallel rings or trees, which enter a node at different ranks. The default is
one per rank of a node, at most 16, and one on a single node.

Compared with NCCL's code (model-labelled): the channels rotate the local ranks, and do not follow a topology graph.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcdist.algorithms.double_binary_trees import double_binary_trees
from hpcdist.schedule.algebra import backwards, merge_steps, mirror, on_groups, pipelined, place, then
from hpcdist.schedule.ir import Ints, Rows, Schedule, Step, allgather_from, reduce_scatter_to

MAX_CHANNELS = 64
DEFAULT_CHANNELS = 16  # upper limit of the default, which is one channel per rank of the largest node
PIECES = 16  # default number of pipeline pieces of a tree


class Channels:
    """The order in which each channel visits the ranks of each node.

    Args:
        size: Number of ranks.
        topology: The node of each rank. Default: all ranks on one node.
        count: Number of channels. Default: one per rank of the largest node, or 1 on a single node.

    Raises:
        ValueError: If `topology` does not have `size` entries, or `count` is out of range.
    """

    def __init__(self, size: int, topology: Sequence[int] | Ints | None = None, count: int | None = None) -> None:
        if topology is not None and len(topology) != size:
            raise ValueError(f"the topology lists the nodes of {len(topology)} ranks, but there are {size}.")
        nodes = np.zeros(size, np.int64) if topology is None else np.unique(topology, return_inverse=True)[1]
        self.size, self.sizes = size, np.bincount(nodes)
        if count is None:
            count = min(DEFAULT_CHANNELS, int(self.sizes.max())) if len(self.sizes) > 1 else 1
        if not 1 <= count <= MAX_CHANNELS:
            raise ValueError(f"the number of channels must be from 1 to {MAX_CHANNELS}, got {count}.")
        self.count = count
        self._by_node = np.argsort(nodes, kind="stable")
        self._first = np.cumsum(self.sizes) - self.sizes

    def rank_at(self, node: Ints, position: Ints | int) -> Ints:
        """Return the rank at `position` of each channel's path through `node`, with one row per channel."""
        sizes, channel = self.sizes[node], np.arange(self.count)[:, np.newaxis]
        start = np.where(sizes > self.count, channel * sizes // self.count, channel)
        return self._by_node[self._first[node] + (start + position) % sizes]

    def heads(self) -> Ints:
        """Return the first rank of each channel (row) on each node (column)."""
        return self.rank_at(np.arange(len(self.sizes)), 0)

    def rings(self) -> Ints:
        """Return the ranks of each channel's ring, in order.

        Every other node is traversed backwards, so that a ring leaves one node and enters the next at the same local
        rank. In a rail-optimized network, such a message crosses only one switch.
        """
        node = np.repeat(np.arange(len(self.sizes)), self.sizes)
        position = np.arange(self.size) - self._first[node]
        return self.rank_at(node, np.where(node % 2, self.sizes[node] - 1 - position, position))


def _ring_steps(channels: Channels, reduce: bool) -> tuple[Step, ...]:
    """Return one lap of all rings. Rank r owns the chunks from r * channels, one per channel."""
    size, rings = channels.size, channels.rings()
    positions, channel = np.argsort(rings, axis=1), np.arange(channels.count)[:, np.newaxis]

    def step(behind: int) -> Step:
        def make(rank: int | None) -> Rows:
            at = np.arange(size) if rank is None else positions[:, [rank]] + np.array([-1, 0])
            src, dst, owner = (rings[channel, (at + shift) % size] for shift in (0, 1, -behind))
            return Rows.of(src.ravel(), dst.ravel(), (owner * channels.count + channel).ravel(), reduce=reduce)

        return Step(make, pattern=(size, reduce))

    return tuple(step(number + reduce) for number in range(size - 1))


def scatter_reduce(channels: Channels) -> Schedule:
    """Build a reduce-scatter over multi-channel rings. Rank r ends with the r-th part of the sum, as in MPI."""
    owner = np.repeat(np.arange(channels.size), channels.count)
    steps = _ring_steps(channels, reduce=True)
    return Schedule("multi_ring scatter_reduce", channels.size, len(owner), steps, reduce_scatter_to(owner), alike=True)


def all_gather(channels: Channels) -> Schedule:
    """Build an all-gather over multi-channel rings. Rank r provides the r-th part of the buffer, as in MPI."""
    owner = np.repeat(np.arange(channels.size), channels.count)
    steps = _ring_steps(channels, reduce=False)
    return Schedule("multi_ring all_gather", channels.size, len(owner), steps, allgather_from(owner), alike=True)


def multi_ring(channels: Channels) -> Schedule:
    """Build an all-reduce over one ring per channel.

    Steps: 2 (size - 1), of one message per channel each. Bytes sent per rank: 2 (size - 1) / size * nbytes.
    """
    return then(scatter_reduce(channels), all_gather(channels), "multi_ring")


def between_heads(heads: Ints, size: int) -> tuple[Step, ...]:
    """Return the steps in which the ranks in row c of `heads` all-reduce chunks 2c and 2c + 1 over two binary trees."""
    trees, chunks = double_binary_trees(heads.shape[1], 1), 2 * len(heads)
    return merge_steps(
        [on_groups(place(trees, range(2 * c, 2 * c + 3), chunks), [ranks], size) for c, ranks in enumerate(heads)]
    )


def multi_tree(channels: Channels, pieces: int = PIECES) -> Schedule:
    """Build an all-reduce in which each channel is a chain within each node and a double binary tree between nodes.

    The buffer is pipelined in `pieces` pieces, so the links within and between nodes are busy at the same time.

    Steps: 2 (k - 1 + floor(log2(N))) + pieces - 1, for N nodes of at most k ranks.
    Bytes sent per rank: about 2 * nbytes within nodes, and at most 2 * nbytes per node between them.
    """
    chunk = 2 * np.arange(channels.count)[:, np.newaxis]

    def towards_head(position: int) -> Step:
        nodes = np.flatnonzero(channels.sizes > position)
        src, dst = channels.rank_at(nodes, position), channels.rank_at(nodes, position - 1)
        return Step.of(Rows.of(src.ravel(), dst.ravel(), np.repeat(chunk, len(nodes)), count=2, reduce=True))

    chains = [towards_head(position) for position in range(int(channels.sizes.max()) - 1, 0, -1)]
    steps = (*chains, *between_heads(channels.heads(), channels.size), *backwards(chains))
    return pipelined(Schedule("multi_tree", channels.size, 2 * channels.count, steps), pieces)


def chain_reduce(channels: Channels) -> Schedule:
    """Build a reduce to rank 0 along the rings. It is meant to be pipelined, because each step has few messages."""
    rings, channel = channels.rings(), np.arange(channels.count)
    root = np.argmin(rings, axis=1)

    def step(hop: int) -> Step:
        src, dst = (rings[channel, (root + hop + shift) % channels.size] for shift in (0, 1))
        return Step.of(Rows.of(src, dst, channel, reduce=True))

    steps = tuple(step(hop) for hop in range(1, channels.size))
    return Schedule("chain reduce", channels.size, channels.count, steps, reduce_scatter_to([0] * channels.count))


def chain_bcast(channels: Channels) -> Schedule:
    """Build a broadcast from rank 0 along the rings; see `chain_reduce`."""
    return mirror(chain_reduce(channels), "chain bcast")
