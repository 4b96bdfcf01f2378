"""Exchange Python objects over MPI and detect dead ranks. Requires MPI's User-Level Failure Mitigation (ULFM)."""

from __future__ import annotations

import pickle
from collections import defaultdict
from itertools import pairwise
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.mpi.failures import acknowledge_failures
from hpcdist.mpi.quirks import eager_limit, own_limit
from hpcdist.transport.channel import Bytes, Channel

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
        self._channel = Channel(self._comm)
        self._begun: dict[int, list[Bytes]] = defaultdict(list)  # by sender: pieces of an incomplete message

    def send(self, rank: int, message: Any) -> None:
        """Send `message` without blocking. A message to a dead rank is dropped."""
        if rank in self.lost:
            return
        packed = pack(message)
        self.nbytes += packed.size
        for start in range(0, packed.size, self._piece):
            self._channel.send(packed[start : start + self._piece], rank)

    def receive(self) -> list[tuple[int, Any]]:
        """Return the (sender, message) pairs that have arrived completely, and update the set of dead ranks, `lost`."""
        self._channel.release_sent()
        messages = []
        for sender, piece in self._channel.receive():
            pieces = self._begun[sender]
            pieces.append(piece)
            if sum(map(len, pieces)) == length_of(pieces[0]):
                messages.append((sender, unpack(piece if len(pieces) == 1 else np.concatenate(pieces))))
                pieces.clear()
        self._update_lost()
        return messages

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
