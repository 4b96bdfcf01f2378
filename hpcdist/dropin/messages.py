"""The memory of mpi4py's buffer specifications, as NumPy arrays.

It is available only if hpcdist can use it: in host memory, within the buffer's bounds, and of a predefined datatype
without gaps.
"""

from __future__ import annotations

import operator
from itertools import accumulate
from numbers import Integral
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.device.host_arrays import is_on_device
from hpcdist.dropin.specifications import bytes_and_type, entries_in, fields, measure

Bytes = NDArray[np.uint8]


class Message(NamedTuple):
    """One or more blocks of equal size that follow each other in memory.

    Attributes:
        datatype: The MPI datatype.
        nbytes: Bytes of data per block.
        memory: All blocks, or None if hpcdist cannot use them.
    """

    datatype: MPI.Datatype
    nbytes: int
    memory: Bytes | None


class Vector(NamedTuple):
    """One block per rank, each with its own size and position.

    Attributes:
        sizes: Bytes of data in each block.
        offsets: Byte offset of each block in `memory`.
        memory: The whole buffer, or None if hpcdist cannot use it.
    """

    sizes: list[int]
    offsets: list[int]
    memory: Bytes | None

    def block(self, rank: int) -> Bytes:
        """Return the block of `rank`."""
        assert self.memory is not None
        return self.memory[self.offsets[rank] :][: self.sizes[rank]]

    def packed(self) -> Bytes | None:
        """Return a view of all blocks if they follow each other in rank order without gaps, and otherwise None."""
        assert self.memory is not None
        filled = [(offset, size) for offset, size in zip(self.offsets, self.sizes, strict=True) if size] or [(0, 0)]
        first = filled[0][0]
        if [offset for offset, _ in filled] != [*accumulate((size for _, size in filled[:-1]), initial=first)]:
            return None
        return self.memory[first : first + sum(self.sizes)]

    def gathered(self) -> Bytes:
        """Return a copy of all blocks, in rank order and without gaps."""
        return np.concatenate([self.block(rank) for rank in range(len(self.sizes))])

    def scatter(self, data: Bytes) -> None:
        """Overwrite the blocks with `data`, which has the layout of `gathered`."""
        for rank, end in enumerate(accumulate(self.sizes)):
            self.block(rank)[:] = data[end - self.sizes[rank] : end]


def _usable_memory(owner: Any, raw: Any, datatype: MPI.Datatype) -> Bytes | None:
    is_plain = datatype.is_predefined and datatype.size == datatype.extent
    return np.frombuffer(raw, np.uint8) if is_plain and owner is not MPI.BOTTOM and not is_on_device(owner) else None


def message(specification: Any, blocks: int = 1) -> Message:
    """Read the specification of `blocks` equal blocks. Raise one of `INVALID` if mpi4py would reject it too."""
    owner, raw, datatype, offset, nbytes = measure(specification, blocks)
    memory, end = _usable_memory(owner, raw, datatype), offset + blocks * nbytes
    return Message(datatype, nbytes, None if memory is None or end > len(raw) else memory[offset:end])


def vector(specification: Any, blocks: int) -> Vector:
    """Read the specification of `blocks` unequal blocks. Raise one of `INVALID` if mpi4py would reject it too."""
    buffer, counts, displacements, datatype = fields(specification, tuple)
    raw, datatype = bytes_and_type(buffer, datatype)
    memory, length, size, extent = _usable_memory(buffer, raw, datatype), len(raw), datatype.size, datatype.extent
    if counts is None:
        per_block, extra = divmod(entries_in(length, extent), blocks)
        counts = [per_block + (rank < extra) for rank in range(blocks)]
    counts = numbers(counts, blocks)
    if displacements is None:
        displacements = accumulate(counts[:-1], initial=0)
    elif isinstance(displacements, Integral):
        displacements = [operator.index(displacements) * rank for rank in range(blocks)]
    sizes, offsets = (
        [count * size for count in counts],
        [displacement * extent for displacement in numbers(displacements, blocks)],
    )
    inside = all(not size or 0 <= offset < offset + size <= length for offset, size in zip(offsets, sizes, strict=True))
    return Vector(sizes, offsets, memory if inside else None)


def numbers(given: Any, blocks: int) -> list[int]:
    """Return one integer per block, from a sequence of that length or from a single integer."""
    values = [operator.index(given)] * blocks if isinstance(given, Integral) else [*map(operator.index, given)]
    if len(values) != blocks:
        raise ValueError(f"expected {blocks} numbers, got {len(values)}")
    return values
