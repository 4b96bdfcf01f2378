"""The persistent requests of the MPI transport. A wait for any of them ends with the error of a failed send."""

from __future__ import annotations

from collections.abc import Callable

from mpi4py import MPI

from hpcdist.mpi.large_messages import LARGEST_COUNT
from hpcdist.transport import TransferError

POLLS_PER_TEST_OF_ALL = 256


class OpenSends(dict["Send", MPI.Request]):
    """The sends in flight with one tag, which one thread at a time uses.

    MPI reports a failed send only to a test of that send, and the awaited rank may be waiting for its data.
    """

    _polls = 0

    def count_poll(self) -> None:
        """Count a poll of an unfinished request, and test all sends once in `POLLS_PER_TEST_OF_ALL` polls."""
        self._polls += 1
        if self._polls % POLLS_PER_TEST_OF_ALL == 0:
            for send, request in [*self.items()]:
                if request.Test():
                    del self[send]

    def wait_for(self, request: MPI.Request, status: MPI.Status | None = None) -> None:
        """Block until `request`, which is not one of the sends, has completed, or raise the error of a send."""
        if request.Test(status):  # Waitany would ignore an inactive request
            return
        while True:
            index = MPI.Request.Waitany([request, *self.values()], status)
            if index == 0:
                return
            del self[list(self)[index - 1]]  # one of the sends has completed


class Send:
    """A persistent send.

    Args:
        request: The MPI request.
        sends: The open sends with the same tag.
        fill: If given, it fills the request's memory before each start.
        keep: The owners of memory that the request does not keep alive.
    """

    def __init__(
        self, request: MPI.Prequest, sends: OpenSends, fill: Callable[[], object] | None, keep: object = None
    ) -> None:
        self._request = request
        self._sends = sends
        self._fill = fill
        self._keep = keep

    def start(self) -> None:
        """Start the transfer."""
        if self._fill:
            self._fill()
        self._request.Start()
        self._sends[self] = self._request

    def wait(self) -> None:
        """Block until the transfer has completed."""
        self._sends.pop(self, None)
        self._sends.wait_for(self._request)

    def test(self) -> bool:
        """Return whether the transfer has completed."""
        if self._request.Test():
            self._sends.pop(self, None)
            return True
        self._sends.count_poll()
        return False

    def free(self) -> None:
        """Release the request."""
        self._sends.pop(self, None)
        self._request.Free()


class Receive:
    """A persistent receive that raises TransferError for a short message. MPI itself reports one that is too long."""

    def __init__(self, request: MPI.Prequest, sends: OpenSends, nbytes: int, peer: int, keep: object = None) -> None:
        self.start: Callable[[], None] = request.Start
        self.free: Callable[[], None] = request.Free
        self._request = request
        self._sends = sends
        self._nbytes = nbytes
        self._peer = peer
        self._keep = keep
        self._status = MPI.Status()
        self._get_count = self._status.Get_count if nbytes <= LARGEST_COUNT else self._status.Get_elements

    def wait(self) -> None:
        """Block until the message has arrived."""
        self._sends.wait_for(self._request, self._status)
        self._check_size()

    def test(self) -> bool:
        """Return whether the message has arrived."""
        if self._request.Test(self._status):
            self._check_size()
            return True
        self._sends.count_poll()
        return False

    def _check_size(self) -> None:
        received_nbytes = self._get_count(MPI.BYTE)
        if received_nbytes != self._nbytes:
            raise TransferError.of(received_nbytes, self._nbytes, self._peer)
