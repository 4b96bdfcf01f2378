"""Exchange of numbered arrays over MPI. Receivers need not know the shapes and can take the arrays in any order."""

from __future__ import annotations

from collections import deque
from threading import Lock

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.compat.deprecation import Renamed
from hpcdist.device import accelerator_of, current_gpu
from hpcdist.device.transfers import on_host
from hpcdist.kernels.reduce import DTYPES
from hpcdist.mpi.failures import has_ended, is_failure, unless_lost
from hpcdist.mpi.large_messages import as_bytes
from hpcdist.util.backoff import wait_until

HEAD = 16  # header length in int64 words: ID, dtype index, number of dimensions, shape
ON_DEVICE = 1 << 8  # added to the dtype index
TAGS = 1 << 15  # number of tags that every MPI library offers
_TYPES = [*DTYPES.values(), *map(np.dtype, "?bBhHILFD")]


class Mailbox:
    """Sends and receives numbered arrays over a dedicated communicator.

    A device array is sent through host memory, and is taken as an array on the receiver's current GPU.

    An ID may be reused: the arrays that a rank sends under one ID are taken in the order in which they were sent.

    Several threads may send, but only one may poll for incoming arrays with `poll`.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm
        self._tag = 0
        self._arrived: dict[int, list[tuple[NDArray, bool]]] = {}  # ID -> (array, whether to copy it to the GPU)
        self._incoming: dict[int, deque[tuple[MPI.Request, NDArray[np.uint8]]]] = {}  # by sender
        self._sent: list[tuple[MPI.Request, NDArray[np.uint8]]] = []
        self._sending, self._sorting = Lock(), Lock()

    def next_round(self) -> None:
        """Start the next round. All ranks must call this equally often, but it does not communicate.

        `poll` receives only the arrays that were sent in this rank's current round.
        """
        self._tag = (self._tag + 1) % TAGS

    def send(self, array: NDArray, rank: int, number: int, *, synchronous: bool = False) -> None:
        """Send a copy of an array without blocking, so that the caller can reuse the array immediately.

        Args:
            array: A numeric array with at most 13 dimensions.
            rank: Destination rank; may be this rank.
            number: ID under which the receiver takes the array. It is not an MPI tag, so MPI's tag limit does not
                apply.
            synchronous: Whether the send completes only when the receiver has polled for it, so that `settle` keeps
                this rank from running ahead.
        """
        if rank == self.comm.rank:
            self._deliver(number, array.copy(), False)
            return
        message = packed(array, number)
        self.release_sent()
        start = self.comm.Issend if synchronous else self.comm.Isend
        with self._sending, as_bytes(message) as content:
            self._sent.append((start(content, rank, self._tag), message))

    def poll(self) -> None:
        """Poll for incoming arrays without blocking. An array whose sender dies during the transfer is dropped."""
        status = MPI.Status()
        while found := self._next(status):
            message = np.empty(status.Get_elements(MPI.BYTE), np.uint8)
            with as_bytes(message) as content:
                if request := unless_lost(found.Irecv, content):
                    self._incoming.setdefault(status.source, deque()).append((request, message))
        for sender, queue in [*self._incoming.items()]:  # in order, because a short array may overtake a long one
            while queue and (done := unless_lost(queue[0][0].Test)) is not False:
                _, message = queue.popleft()
                if done:
                    self.put(message)
            if not queue:
                del self._incoming[sender]

    look = Renamed("poll")

    def put(self, message: NDArray[np.uint8]) -> None:
        """Deliver a serialized array (see `packed`) that did not arrive through this communicator."""
        self._deliver(*_unpack(message))

    def _deliver(self, number: int, array: NDArray, is_for_device: bool) -> None:
        with self._sorting:
            self._arrived.setdefault(number, []).append((array, is_for_device))

    def _next(self, status: MPI.Status) -> MPI.Message | None:
        """Probe for the next message, acknowledging and ignoring rank failures. Return None if there is none."""
        try:
            return self.comm.Improbe(tag=self._tag, status=status)
        except MPI.Exception as error:
            if not is_failure(error):
                raise
            self.comm.Ack_failed()
            return self.comm.Improbe(tag=self._tag, status=status)

    def has(self, number: int) -> bool:
        """Return whether an array with ID `number` has arrived."""
        return bool(self._arrived.get(number))

    def take(self, number: int) -> NDArray:
        """Remove and return the oldest array with ID `number`, which must have arrived."""
        with self._sorting:
            array, is_for_device = self._arrived[number].pop(0)
            if not self._arrived[number]:
                del self._arrived[number]
        return current_gpu().put(array) if is_for_device else array

    def release_sent(self) -> None:
        """Free the copies of the arrays whose sends have completed."""
        if self._sent:
            with self._sending:
                self._sent = [(request, message) for request, message in self._sent if not has_ended(request)]

    def settle(self) -> None:
        """Block until all sends have completed."""
        wait_until(lambda: all(has_ended(request) for request, _ in self._sent))
        self._sent.clear()


def problem_with(dtype: np.dtype, axes: int) -> str | None:
    """Return the reason why an array with this dtype and number of axes cannot be sent, or None if it can."""
    if dtype not in _TYPES:
        return f"an array of dtype {dtype} cannot be sent; use booleans or numbers in native byte order"
    return f"an array may have at most {HEAD - 3} axes, got {axes}" if axes > HEAD - 3 else None


def packed(array: NDArray, number: int) -> NDArray[np.uint8]:
    """Serialize an array and its ID into a message."""
    message = np.empty(HEAD * 8 + array.nbytes, np.uint8)
    head = number, _TYPES.index(array.dtype) + ON_DEVICE * bool(accelerator_of(array)), array.ndim, *array.shape
    message[: HEAD * 8].view(np.int64)[: len(head)] = head
    message[HEAD * 8 :].view(array.dtype).reshape(array.shape)[...] = on_host(array)
    return message


def _unpack(message: NDArray[np.uint8]) -> tuple[int, NDArray, bool]:
    """Deserialize a message into its ID, its array, and whether that was on a device."""
    number, place, axes, *lengths = message[: HEAD * 8].view(np.int64).tolist()
    return number, message[HEAD * 8 :].view(_TYPES[place % ON_DEVICE]).reshape(lengths[:axes]), place >= ON_DEVICE
