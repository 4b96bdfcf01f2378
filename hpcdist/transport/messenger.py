"""Exchange Python objects over MPI and detect dead ranks. Requires MPI's User-Level Failure Mitigation (ULFM)."""

from __future__ import annotations

import pickle
from collections import defaultdict, deque
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.mpi.failures import acknowledge_failures, has_ended, unless_lost
from hpcdist.mpi.quirks import eager_limit, own_limit

Bytes = NDArray[np.uint8]
Piece = tuple[MPI.Request | None, Bytes]  # the request is None if the sender died during the transfer
LARGEST = 1 << 30  # maximum piece size in bytes


class MpiMessenger:
    """Exchanges Python objects between ranks that may fail, without blocking. The constructor is collective.

    Messages are pickled, with array data sent out of band as raw bytes. Over TCP, a message is split into pieces below
    MPI's eager limit; see `quirks.eager_limit`.

    Attributes:
        nbytes: Total bytes sent.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm.Dup()
        self._comm.Set_errhandler(MPI.ERRORS_RETURN)
        self.rank, self.lost, self.nbytes = comm.rank, frozenset[int](), 0
        self._piece = eager_limit([own_limit()]) or LARGEST
        self._sent: list[tuple[MPI.Request, Bytes]] = []
        self._incoming: dict[int, deque[Piece]] = defaultdict(deque)  # by sender
        self._begun: dict[int, list[Bytes]] = defaultdict(list)  # by sender: pieces of an incomplete message

    def send(self, rank: int, message: Any) -> None:
        """Send `message` without blocking. A message to a dead rank is dropped."""
        if rank in self.lost:
            return
        packed = pack(message)
        self.nbytes += packed.size
        for start in range(0, packed.size, self._piece):
            piece = packed[start : start + self._piece]
            if request := unless_lost(self._comm.Isend, [piece, MPI.BYTE], rank):
                self._sent.append((request, piece))

    def receive(self) -> list[tuple[int, Any]]:
        """Return the (sender, message) pairs that have arrived completely, and update the set of dead ranks, `lost`."""
        self._sent = [each for each in self._sent if not has_ended(each[0])]
        status = MPI.Status()
        while message := unless_lost(self._comm.Improbe, status=status):
            memory = np.empty(status.Get_count(MPI.BYTE), np.uint8)
            self._incoming[status.source].append((unless_lost(message.Irecv, [memory, MPI.BYTE]), memory))
        found = [(src, message) for src in self._incoming for message in self._complete(src)]
        self._update_lost()
        return found

    def _complete(self, src: int) -> Iterator[Any]:
        """Reassemble and yield the messages from rank `src` whose fragments have all arrived."""
        pieces, begun = self._incoming[src], self._begun[src]
        while pieces and (request := pieces[0][0]) is not None:
            if (done := unless_lost(request.Test)) is None:
                pieces[0] = None, pieces[0][1]  # a second Test would report success despite undefined contents
            if not done:
                return
            begun.append(pieces.popleft()[1])
            if sum(each.size for each in begun) == length_of(begun[0]):
                yield unpack(begun[0] if len(begun) == 1 else np.concatenate(begun))
                begun.clear()

    def _update_lost(self) -> None:
        """Query MPI for newly failed ranks and add them to `lost`, the set of dead ranks."""
        failed = self._comm.Get_failed()
        if failed.size > len(self.lost):
            self.lost = acknowledge_failures(self._comm)
        failed.Free()


def pack(message: Any) -> Bytes:
    """Serialize a Python object into a byte array for sending.

    The array starts with its total length and the number and offsets of its sections. The pickle follows, and then the
    raw data of any arrays.
    """
    buffers: list[pickle.PickleBuffer] = []
    head = pickle.dumps(message, 5, buffer_callback=buffers.append)
    parts = [np.frombuffer(head, np.uint8), *(np.frombuffer(buffer.raw(), np.uint8) for buffer in buffers)]
    ends = np.cumsum([8 * (len(parts) + 3), *(part.size for part in parts)])
    return np.concatenate([np.array([ends[-1], len(parts), *ends]).view(np.uint8), *parts])


def length_of(packed: Bytes) -> int:
    """Return a packed message's total length in bytes, given at least its first 8 bytes."""
    return int(packed[:8].view(np.int64)[0])


def unpack(packed: Bytes) -> Any:
    """Deserialize the output of `pack`. Arrays in the result are views of `packed`."""
    count = int(packed[8:16].view(np.int64)[0])
    ends = packed[16 : 8 * (count + 3)].view(np.int64).tolist()
    head, *buffers = (packed[start:end] for start, end in pairwise(ends))
    return pickle.loads(head.data, buffers=buffers)
