"""Messages of any kind by MPI, between ranks of which some may die, where the library has ULFM."""

from __future__ import annotations

import pickle
from collections import defaultdict, deque
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.mpi.failures import acknowledged, has_ended, unless_lost
from hpcdist.mpi.quirks import eager_limit, own_limit

Bytes = NDArray[np.uint8]
Piece = tuple[MPI.Request | None, Bytes]  # without a request if its sender died before it was there
LARGEST = 1 << 30  # bytes of a piece


class MpiMessenger:
    """The ranks of a communicator, see `transport.Messenger`. Collective to make.

    Arrays travel as they are, without being pickled. Over TCP a message goes in pieces that are sent at once, as
    `quirks.eager_limit` explains.

    Attributes:
        nbytes: That were sent.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm.Dup()
        self._comm.Set_errhandler(MPI.ERRORS_RETURN)
        self.rank, self.lost, self.nbytes = comm.rank, frozenset[int](), 0
        self._piece = eager_limit([own_limit()]) or LARGEST
        self._sent: list[tuple[MPI.Request, Bytes]] = []
        self._coming: dict[int, deque[Piece]] = defaultdict(deque)  # by sender
        self._begun: dict[int, list[Bytes]] = defaultdict(list)  # by sender, those of a message that is not complete

    def send(self, rank: int, message: Any) -> None:
        """Send, without waiting."""
        if rank in self.lost:
            return
        packed = pack(message)
        self.nbytes += packed.size
        for start in range(0, packed.size, self._piece):
            piece = packed[start : start + self._piece]
            if request := unless_lost(self._comm.Isend, [piece, MPI.BYTE], rank):
                self._sent.append((request, piece))

    def receive(self) -> list[tuple[int, Any]]:
        """All that has come. Of who is lost nothing comes any more."""
        self._sent = [each for each in self._sent if not has_ended(each[0])]
        status = MPI.Status()
        while message := unless_lost(self._comm.Improbe, status=status):
            memory = np.empty(status.Get_count(MPI.BYTE), np.uint8)
            self._coming[status.source].append((unless_lost(message.Irecv, [memory, MPI.BYTE]), memory))
        found = [(src, message) for src in self._coming for message in self._complete(src)]
        self._see_losses()
        return found

    def _complete(self, src: int) -> Iterator[Any]:
        """The messages of a rank whose last pieces have come."""
        pieces, begun = self._coming[src], self._begun[src]
        while pieces and (request := pieces[0][0]) is not None:
            if (there := unless_lost(request.Test)) is None:
                pieces[0] = None, pieces[0][1]  # asked again, MPI would call it complete, whatever the memory holds
            if not there:
                return
            begun.append(pieces.popleft()[1])
            if sum(each.size for each in begun) == length_of(begun[0]):
                yield unpack(begun[0] if len(begun) == 1 else np.concatenate(begun))
                begun.clear()

    def _see_losses(self) -> None:
        """Ask the library whether more have failed."""
        failed = self._comm.Get_failed()
        if failed.size > len(self.lost):
            self.lost = acknowledged(self._comm)
        failed.Free()


def pack(message: Any) -> Bytes:
    """A message as bytes: its length, the number of its parts, where each ends; then a pickle, and the arrays in it."""
    buffers: list[pickle.PickleBuffer] = []
    head = pickle.dumps(message, 5, buffer_callback=buffers.append)
    parts = [np.frombuffer(head, np.uint8), *(np.frombuffer(buffer.raw(), np.uint8) for buffer in buffers)]
    ends = np.cumsum([8 * (len(parts) + 3), *(part.size for part in parts)])
    return np.concatenate([np.array([ends[-1], len(parts), *ends]).view(np.uint8), *parts])


def length_of(packed: Bytes) -> int:
    """Of a message whose first bytes are there."""
    return int(packed[:8].view(np.int64)[0])


def unpack(packed: Bytes) -> Any:
    """The inverse of `pack`; arrays are views."""
    count = int(packed[8:16].view(np.int64)[0])
    ends = packed[16 : 8 * (count + 3)].view(np.int64).tolist()
    head, *buffers = (packed[start:end] for start, end in pairwise(ends))
    return pickle.loads(head.data, buffers=buffers)
