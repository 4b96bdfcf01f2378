"""Binary-blocks all-reduce: halving-doubling for any number of ranks, split into power-of-two groups."""

from __future__ import annotations

import numpy as np

from hpcdist.algorithms.halving import bit_reversed, halving_steps
from hpcdist.schedule.algebra import Phases, merge_steps, mirror, on_groups, place, then
from hpcdist.schedule.ir import NO_ROWS, Rows, Schedule, Step, reduce_scatter_to


def blocks(size: int) -> list[range]:
    """Split `size` ranks into blocks whose sizes are powers of two, largest first: 600 = 512 + 64 + 16 + 8."""
    powers = [1 << k for k in reversed(range(size.bit_length())) if size >> k & 1]
    starts = np.cumsum([0, *powers]).tolist()
    return [range(start, start + power) for start, power in zip(starts, powers, strict=False)]


def _halving(block: range, size: int, chunks: int) -> tuple[Step, ...]:
    """Return the recursive-halving steps within `block`, a power-of-two group of ranks, on `chunks` chunks."""
    n = len(block)
    alone = Schedule("halving", n, n, halving_steps(n))
    return on_groups(place(alone, range(0, chunks + 1, chunks // n), chunks), [block], size)


def _hand_up(small: range, large: range, chunks: int) -> Step:
    """Return the step in which the block of ranks `small` sends its partial sums to the next larger block, `large`.

    In both blocks, halving leaves rank i with chunk bit_reversed(i). Each chunk of the smaller block therefore consists
    of whole chunks of the larger one, and every rank of the larger block receives from exactly one sender.
    """
    dst = np.arange(len(large))
    chunk = bit_reversed(len(large).bit_length() - 1)  # the chunk that each dst owns in the larger block
    src = bit_reversed(len(small).bit_length() - 1)[chunk * len(small) // len(large)]
    width = chunks // len(large)
    return Step.of(Rows.of(src + small.start, dst + large.start, chunk * width, count=width, reduce=True))


def scatter_reduce(size: int) -> Schedule:
    """Build the reduce-scatter phase of the binary-blocks all-reduce.

    The ranks are split into blocks whose sizes are powers of two, and each block runs recursive halving. Then, starting
    with the smallest, each block sends its partial sums to the next larger block.

    Steps: t(largest), where t(b) = max(log2(b), t(next smaller)) + 1 and t(smallest) = log2(smallest). When a block of
    b ranks sends to a block of c ranks, each sender sends c / b messages.
    Bytes sent per rank: (b - 1) / b * nbytes in the largest block, nbytes in the others.
    """
    all_blocks = blocks(size)
    chunks = len(all_blocks[0])
    parts: list[tuple[Step, ...]] = [_halving(block, size, chunks) for block in all_blocks]
    ready = 0  # first step at which the smaller block has the sums of all blocks below it
    for small, large in zip(all_blocks[:0:-1], all_blocks[-2::-1], strict=True):
        start = max(len(large).bit_length() - 1, ready)  # the larger block's halving ends after the smaller one's
        parts.append((*[Step.of(NO_ROWS)] * start, _hand_up(small, large, chunks)))
        ready = start + 1
    owner = bit_reversed(chunks.bit_length() - 1)
    alike = len(all_blocks) == 1
    return Schedule(
        "binary_blocks scatter_reduce", size, chunks, merge_steps(parts), reduce_scatter_to(owner), alike=alike
    )


def all_gather(size: int) -> Schedule:
    """Build the all-gather phase of the binary-blocks all-reduce.

    Each block (a power-of-two group of ranks) receives the result from the next larger one, then runs recursive
    doubling.

    Steps: the same as `scatter_reduce`.
    Bytes sent per rank: (b - 1) / b * nbytes in the smallest block, nbytes in the others.
    """
    return mirror(scatter_reduce(size), "binary_blocks all_gather")


def binary_blocks(size: int) -> Schedule:
    """Build an all-reduce that splits the ranks into power-of-two blocks and runs halving-doubling in each block.

    It works best when `size` is a sum of a few adjacent powers of two (12 = 8 + 4). Many small blocks add bytes (31 =
    16+8+4+2+1). A small block next to a large one adds messages (33 = 32 + 1: one rank sends to 32).

    With two blocks, of which the larger has b ranks, the busiest rank sends (2 - 1 / b) nbytes, and with more blocks
    2 nbytes. That limits the algorithm to 89, 91, 95 and 86 % of the ring's bandwidth on 3, 5, 6 and 7 hosts. To
    approach this bound with two blocks, sums of large host arrays run in four overlapping pieces between hosts, with
    the same bits.

    Steps: 2 t(largest), see `scatter_reduce`. Bytes sent per rank: at most 2 nbytes.
    Source: Rabenseifner, Optimization of collective reduction operations, ICCS 2004; Gloo's description of it.
    """
    return then(scatter_reduce(size), all_gather(size), "binary_blocks")


PHASES = Phases(scatter_reduce, all_gather)
