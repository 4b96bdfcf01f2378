"""Compare buffers with their expected contents, of which only a digest per block is kept in memory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray
from xxhash import xxh3_128_digest

from hpcdist.sweep.buffers import Buffers
from hpcdist.sweep.collectives import ALLREDUCE
from hpcdist.sweep.contents import ReferenceData, ValueBlock


@dataclass(frozen=True)
class Mismatch:
    """A failed result check: the number of wrong elements, and the first wrong element as an example."""

    wrong: int
    rank: int
    what: str
    index: int
    got: Any
    want: Any

    def __str__(self) -> str:
        return (
            f"{self.wrong} wrong elements, the first on rank {self.rank}: "
            f"{self.what}[{self.index}] is {self.got} and should be {self.want}"
        )


class Expected(NamedTuple):
    """The expected contents of a buffer: its blocks, and the digest of each."""

    blocks: Sequence[ValueBlock]
    digests: Sequence[bytes]

    @classmethod
    def of(cls, blocks: Sequence[ValueBlock]) -> Expected:
        """Generate each block once, for its digest."""
        return cls(blocks, [_digest(block.values()) for block in blocks])

    def mismatch(self, buffers: Buffers, buffer: Any, rank: int, what: str) -> Mismatch | None:
        """Return the elements of `buffer` whose bits differ from the expected ones, or None."""
        mismatches = []
        for block, digest in zip(self.blocks, self.digests, strict=True):
            raw = buffers.get(buffer[block.where], np.dtype(np.uint8))
            if _digest(raw) == digest:
                continue
            want = block.values()
            got = raw.view(want.dtype)
            wrong = np.flatnonzero(bits(got) != bits(want))
            first = wrong[0].item()
            mismatches.append(Mismatch(wrong.size, rank, what, block.where.start + first, got[first], want[first]))
        return _combined(mismatches)


def expected_result(comm: MPI.Intracomm, contents: ReferenceData) -> Expected:
    """Return this rank's expected result. Collective over `comm`.

    A reduced block needs the inputs of all ranks, so the ranks divide the blocks of a whole reduced buffer among them.
    """
    blocks = contents.after(comm.rank)
    if contents.point.collective not in (ALLREDUCE, "reduce"):
        return Expected.of(blocks)
    share = contents.after(0)[comm.rank :: comm.size]
    by_rank = comm.allgather(Expected.of(share).digests)
    return Expected(blocks, [by_rank[index % comm.size][index // comm.size] for index in range(len(blocks))])


def load(buffers: Buffers, buffer: Any, blocks: Sequence[ValueBlock]) -> Expected:
    """Write `blocks` into `buffer`, and return them as its expected contents."""
    digests = []
    for block in blocks:
        values = block.values()
        buffers.copy(buffer[block.where], buffers.put(values))
        digests.append(_digest(values))
    return Expected(blocks, digests)


def gather_mismatches(comm: MPI.Intracomm, bad: Mismatch | None) -> Mismatch | None:
    """Combine the failed result checks of all ranks, or return None if all passed. Collective over `comm`.

    The result has the total number of wrong elements, and the first wrong element of the lowest failing rank.
    """
    return _combined([mismatch for mismatch in comm.allgather(bad) if mismatch])


def _combined(mismatches: Sequence[Mismatch]) -> Mismatch | None:
    if not mismatches:
        return None
    return replace(mismatches[0], wrong=sum(mismatch.wrong for mismatch in mismatches))


def bits(array: NDArray) -> NDArray:
    """Return a view of `array` as unsigned integers of the same width."""
    return array.view(f"u{array.itemsize}")


def _digest(values: NDArray) -> bytes:
    return xxh3_128_digest(values.view(np.uint8).data)
