"""Exchange of numbered arrays over MPI. Receivers need not know the shapes and can take the arrays in any order."""

from __future__ import annotations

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
_TYPES = [*DTYPES.values(), *map(np.dtype, "?bBhHILFD")]


class Mailbox:
    """Sends and receives numbered arrays over a dedicated communicator.

    A device array is sent through host memory, and is taken as an array on the receiver's current GPU.

    Several threads may send, but only one may poll for incoming arrays with `poll`.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm
        self._arrived: dict[int, NDArray] = {}
        self._for_device: set[int] = set()
        self._incoming: list[tuple[MPI.Request, NDArray[np.uint8]]] = []
        self._sent: list[tuple[MPI.Request, NDArray[np.uint8]]] = []
        self._sending = Lock()

    def send(self, array: NDArray, rank: int, number: int) -> None:
        """Send a copy of an array without blocking, so that the caller can reuse the array immediately.

        Args:
            array: A numeric array with at most 13 dimensions.
            rank: Destination rank; may be this rank.
            number: ID under which the receiver takes the array. It is not an MPI tag, so MPI's tag limit does not
                apply.
        """
        if rank == self.comm.rank:
            self._arrived[number] = array.copy()
            return
        message = packed(array, number)
        self.release_sent()
        with self._sending, as_bytes(message) as content:
            self._sent.append((self.comm.Isend(content, rank), message))

    def poll(self) -> None:
        """Poll for incoming arrays without blocking. An array whose sender dies during the transfer is dropped."""
        status = MPI.Status()
        while found := self._next(status):
            message = np.empty(status.Get_elements(MPI.BYTE), np.uint8)
            with as_bytes(message) as content:
                if request := unless_lost(found.Irecv, content):
                    self._incoming.append((request, message))
        pending, self._incoming = self._incoming, []
        for request, message in pending:
            if done := unless_lost(request.Test):
                self.put(message)
            elif done is not None:
                self._incoming.append((request, message))

    look = Renamed("poll")

    def put(self, message: NDArray[np.uint8]) -> None:
        """Deliver a serialized array (see `packed`) that did not arrive through this communicator."""
        number, array, is_for_device = _unpack(message)
        if is_for_device:
            self._for_device.add(number)
        self._arrived[number] = array

    def _next(self, status: MPI.Status) -> MPI.Message | None:
        """Probe for the next message, acknowledging and ignoring rank failures. Return None if there is none."""
        try:
            return self.comm.Improbe(status=status)
        except MPI.Exception as error:
            if not is_failure(error):
                raise
            self.comm.Ack_failed()
            return self.comm.Improbe(status=status)

    def has(self, number: int) -> bool:
        """Return whether the array with ID `number` has arrived."""
        return number in self._arrived

    def take(self, number: int) -> NDArray:
        """Remove and return the array with ID `number`, which must have arrived."""
        if number in self._for_device:
            self._for_device.remove(number)
            return current_gpu().put(self._arrived.pop(number))
        return self._arrived.pop(number)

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
