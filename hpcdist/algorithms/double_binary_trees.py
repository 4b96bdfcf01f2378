"""Double-binary-tree all-reduce: each of two complementary trees reduces and broadcasts half of the buffer."""

from __future__ import annotations

import math

import numpy as np

from hpcdist.schedule.algebra import Phases, merge_steps, mirror, place, relabel, then
from hpcdist.schedule.ir import Ints, Rows, Schedule, Step, reduce_scatter_to

MOST_BLOCKS = 1 << 12  # more blocks give messages too small for any network, and too many steps to analyse


def height(size: int) -> int:
    """Return the height in edges of a balanced binary tree with `size` tree nodes."""
    return size.bit_length() - 1


def best_blocks(size: int) -> int:
    """Return the default number of blocks into which each of the two trees splits its data for pipelining.

    The number depends only on the rank count `size`, because the buffer size is not known.

    With b blocks and tree height h, the all-reduce takes 4 (b + h) alpha + 2 (1 + h / b) nbytes beta, which is minimal
    at b**2 = h nbytes beta / (2 alpha). The trees are useful where a ring sends too many messages and halving-doubling
    too many bytes, at about nbytes beta = size alpha. That gives b**2 = h size / 2. The result is capped at 128, where
    h / b is small for any number of ranks.
    """
    return min(128, max(1, round(math.sqrt(size * height(size) / 2))))


def _parents(size: int) -> Ints:
    """Return the parent of each node in a binary tree numbered 1 to `size` in order (left < parent < right).

    The entries for the root and for the unused index 0 are 0. A node's height is its number of trailing zero bits, so
    odd nodes are leaves.
    """
    node = np.arange(size + 1)
    lowest = node & -node
    left_of_it = node - lowest
    parent = left_of_it | 2 * lowest
    return np.where(parent <= size, parent, left_of_it)


def _depths(parents: Ints) -> Ints:
    """Return each tree node's distance from the root, in edges, given the parent of each tree node."""
    depth, above = np.zeros_like(parents), parents
    while above.any():
        depth += above > 0
        above = parents[above]
    return depth


def _reduce(size: int, blocks: int) -> Schedule:
    """Build a reduce along one binary tree, with the data split into `blocks` blocks for pipelining.

    A rank receives one block while it forwards the previous one. Rank i is tree node i + 1.
    """
    parents = _parents(size)
    delay = height(size) - _depths(parents)  # step in which each node sends its first block
    last = delay[parents > 0].max(initial=0)  # first step in which all nodes are sending

    def pass_up(number: int) -> Step:
        def make(rank: int | None) -> Rows:
            src = np.flatnonzero((parents > 0) & (delay <= number) & (delay > number - blocks))
            return Rows.of(src - 1, parents[src] - 1, number - delay[src], reduce=True)

        return Step(make, pattern=size if last <= number < blocks else None)

    steps = tuple(pass_up(number) for number in range(height(size) + blocks - 1)) if size > 1 else ()
    root = 1 << height(size)
    return Schedule("pipelined reduce", size, blocks, steps, reduce_scatter_to([root - 1] * blocks))


def _twin(size: int) -> list[int]:
    """Return the rank permutation that turns the first tree into the second, so that inner ranks become leaves.

    The ranks are mirrored if `size` is even, and shifted by one if it is odd.
    """
    ranks = range(size)
    return list(reversed(ranks)) if size % 2 == 0 else [(rank + 1) % size for rank in ranks]


def scatter_reduce(size: int, blocks: int | None = None) -> Schedule:
    """Build the reduce phase of the double-binary-tree all-reduce.

    Each half of the buffer is reduced to the root of its own tree, pipelined in `blocks` blocks.

    Steps: h + blocks - 1 with h = floor(log2(size)); none for a single rank.
    Bytes sent per rank: nbytes in 2 * blocks messages; the roots send half of that.

    Raises:
        ValueError: If `blocks` is not between 1 and 4096.
    """
    blocks = best_blocks(size) if blocks is None else blocks
    if not 1 <= blocks <= MOST_BLOCKS:
        raise ValueError(f"double_binary_trees needs 1 to {MOST_BLOCKS} blocks, not {blocks}.")
    one = _reduce(size, blocks)
    other = relabel(one, _twin(size), size)
    halves = [place(tree, range(b, b + blocks + 1), 2 * blocks) for tree, b in ((one, 0), (other, blocks))]
    owner = np.concatenate([one.contract.owner, other.contract.owner])
    steps = merge_steps([half.steps for half in halves])
    return Schedule("double_binary_trees scatter_reduce", size, 2 * blocks, steps, reduce_scatter_to(owner))


def all_gather(size: int, blocks: int | None = None) -> Schedule:
    """Build the broadcast phase by reversing `scatter_reduce`: each root broadcasts its half of the buffer.

    Steps: the same as `scatter_reduce`. Bytes sent per rank: at most nbytes, by inner nodes with two children.
    """
    return mirror(scatter_reduce(size, blocks), "double_binary_trees all_gather")


def double_binary_trees(size: int, blocks: int | None = None) -> Schedule:
    """Build a pipelined all-reduce over two complementary binary trees, each handling half of the buffer.

    The leaves of one tree are the inner nodes of the other, so all links are busy in both directions. The algorithm
    sends about as many bytes as a ring, but its step count grows only with about the square root of `size`. It is
    cheaper than ring, halving_doubling and binary_blocks for medium buffers when `size` is large and a sum of many
    powers of two, such as 127 or 1023. On a uniform network, circulant is cheaper still.

    Blocks are schedule chunks, not executor segments. With segments alone, a rank would reduce all data from one child
    before starting on the other, and forward nothing in the meantime.

    Steps: 2 (h + blocks - 1) with h = floor(log2(size)); none for a single rank.
    Bytes sent per rank: at most 2 nbytes, in at most 4 * blocks messages.
    Source: Sanders, Speck and Traeff, Two-tree algorithms for full bandwidth broadcast, reduction and scan, Parallel
    Computing 35(12), 2009.

    Args:
        size: Number of ranks.
        blocks: Pipeline blocks per half of the buffer. Default: about sqrt(size log2(size) / 2), see `best_blocks`.
            Larger buffers benefit from more blocks.

    Raises:
        ValueError: If `blocks` is not between 1 and 4096.
    """
    return then(scatter_reduce(size, blocks), all_gather(size, blocks), "double_binary_trees")


PHASES = Phases(scatter_reduce, all_gather)
