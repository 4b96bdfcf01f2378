"""Messages of 2 GiB and more, for MPI libraries whose counts are C ints, such as Open MPI 5."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import zip_longest
from typing import Any

from mpi4py import MPI

LARGEST_COUNT = 2**31 - 1
LARGEST_ITEM = 32  # bytes, of NumPy's clongdouble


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


class InPieces:
    """Stands in for a communicator whose `Sendrecv` gets flat arrays of any size.

    It needs no derived datatype, which Open MPI would pack on the host even for a GPU array.
    """

    def __init__(self, comm: MPI.Comm) -> None:
        self._comm = comm

    def Sendrecv(self, sendbuf: Any, dest: int, sendtag: int, recvbuf: Any, source: int, recvtag: int) -> None:
        """Send one array while receiving another, which must have exactly the size of its message."""
        for outgoing, incoming in zip_longest(_pieces(sendbuf), _pieces(recvbuf)):
            send = (sendbuf[:0], MPI.PROC_NULL) if outgoing is None else (outgoing, dest)
            receive = (recvbuf[:0], MPI.PROC_NULL) if incoming is None else (incoming, source)
            self._comm.Sendrecv(*send, sendtag, *receive, recvtag)


def _pieces(flat: Any) -> list[Any]:
    """Cut at the same bytes for every dtype, because only one end of a message may see its array as bytes."""
    length = (LARGEST_COUNT - LARGEST_COUNT % LARGEST_ITEM) // flat.itemsize
    return [flat[start : start + length] for start in range(0, max(1, flat.size), length)]
