"""Arrays whose shapes only their senders know, each with a number, taken in whatever order they are wanted."""

from __future__ import annotations

from threading import Lock

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.kernels.reduce import DTYPES
from hpcdist.mpi.failures import has_ended, is_failure, unless_lost
from hpcdist.util.backoff import wait_until

HEAD = 16  # int64 before the elements: the number, place of the dtype, how many axes, their lengths
_TYPES = [*DTYPES.values(), *map(np.dtype, "?bBhHILFD")]


class Mailbox:
    """Arrays that this rank has sent, and was sent, over a communicator that nobody else uses.

    Several threads may send; one looks.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm
        self._there: dict[int, NDArray] = {}
        self._coming: list[tuple[MPI.Request, NDArray[np.uint8]]] = []
        self._sent: list[tuple[MPI.Request, NDArray[np.uint8]]] = []
        self._sending = Lock()

    def send(self, array: NDArray, rank: int, number: int) -> None:
        """Send an array, which is the caller's again at once. This rank itself finds it, too.

        Args:
            array: Of plain numbers, with 13 axes at most.
            rank: To whom.
            number: By which it is asked for. It is no tag, of which MPI may have few.
        """
        if rank == self.comm.rank:
            self._there[number] = array.copy()
            return
        message = packed(array, number)
        with self._sending:
            self._sent = [(request, message) for request, message in self._sent if not has_ended(request)]
            self._sent.append((self.comm.Isend([message, MPI.BYTE], rank), message))

    def look(self) -> None:
        """Take what has come, without waiting. An array whose sender dies half-way never comes."""
        status = MPI.Status()
        while found := self._next(status):
            message = np.empty(status.Get_count(MPI.BYTE), np.uint8)
            if request := unless_lost(found.Irecv, [message, MPI.BYTE]):
                self._coming.append((request, message))
        on_their_way, self._coming = self._coming, []
        for request, message in on_their_way:
            if there := unless_lost(request.Test):
                self.put(message)
            elif there is not None:
                self._coming.append((request, message))

    def put(self, message: NDArray[np.uint8]) -> None:
        """Take what somebody has packed who is not in the communicator."""
        number, array = _open(message)
        self._there[number] = array

    def _next(self, status: MPI.Status) -> MPI.Message | None:
        """The next message, if there is one; that a rank is lost which sends no more is nothing to us."""
        try:
            return self.comm.Improbe(status=status)
        except MPI.Exception as error:
            if not is_failure(error):
                raise
            self.comm.Ack_failed()
            return self.comm.Improbe(status=status)

    def has(self, number: int) -> bool:
        """Whether an array is there."""
        return number in self._there

    def take(self, number: int) -> NDArray:
        """An array that is there."""
        return self._there.pop(number)

    def settle(self) -> None:
        """Block until all that was sent has left."""
        wait_until(lambda: all(has_ended(request) for request, _ in self._sent))
        self._sent.clear()


def packed(array: NDArray, number: int) -> NDArray[np.uint8]:
    """An array as a message."""
    message = np.empty(HEAD * 8 + array.nbytes, np.uint8)
    head = number, _TYPES.index(array.dtype), array.ndim, *array.shape
    message[: HEAD * 8].view(np.int64)[: len(head)] = head
    message[HEAD * 8 :].view(array.dtype).reshape(array.shape)[...] = array
    return message


def _open(message: NDArray[np.uint8]) -> tuple[int, NDArray]:
    """Its number, and the array."""
    number, place, axes, *lengths = message[: HEAD * 8].view(np.int64).tolist()
    return number, message[HEAD * 8 :].view(_TYPES[place]).reshape(lengths[:axes])
