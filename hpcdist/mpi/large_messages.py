"""Messages of 2 GiB and more, for MPI libraries whose counts are C ints, such as Open MPI 5."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from mpi4py import MPI

LARGEST_COUNT = 2**31 - 1


@contextmanager
def as_bytes(memory: Any) -> Iterator[list[Any]]:
    """Yield mpi4py's [buffer, count, datatype] for all bytes of a contiguous array or bytes-like object.

    Above `LARGEST_COUNT`, that is one element of a derived datatype. A request made in the block stays valid after it.
    Receivers get the length from `Status.Get_elements(MPI.BYTE)`, which is not limited to an int.
    """
    nbytes = memory.nbytes if hasattr(memory, "nbytes") else len(memory)
    if nbytes <= LARGEST_COUNT:
        yield [memory, nbytes, MPI.BYTE]
        return
    blocks, rest = divmod(nbytes, LARGEST_COUNT)
    lengths = [LARGEST_COUNT] * blocks + [rest]
    starts = [block * LARGEST_COUNT for block in range(blocks + 1)]
    datatype = MPI.BYTE.Create_hindexed(lengths, starts).Commit()
    try:
        yield [memory, 1, datatype]
    finally:
        datatype.Free()
