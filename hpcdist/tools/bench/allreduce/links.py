"""A raw TCP ring between virtual hosts, used as a bandwidth baseline and to drain the links' rate limiters.

Each virtual link is limited by a token bucket. After an idle period, the bucket lets a burst of its full capacity pass
at once. That would make an all-reduce of a few hundred KiB seem faster than its link.

Before each timing sample, every rank therefore sends twice the bucket capacity to the next rank, which empties the
buckets at both ends of all links. The ranks first wait until all buckets are full, so that all become empty at the same
time. The bytes that a bucket regains before the sample starts are reported as its "refill".
"""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import psutil
from mpi4py import MPI

from hpcdist.mpi.collective_errors import agree
from hpcdist.tools.bench.allreduce.task import Link

BLOCK = 1 << 20  # bytes handed to the kernel at once
TIMEOUT = 60.0  # timeout in seconds when no data moves


class Neighbours(ExitStack):
    """A ring of plain TCP connections: each rank sends to its right neighbour and receives from its left one.

    Its throughput is the baseline for an all-reduce on the same links. Construction is collective over `comm`. Use it
    as a context manager to close the connections.

    Args:
        comm: Communicator over which the ranks exchange their addresses.
        interface: Network interface whose IPv4 address is used, such as "eth0".

    Raises:
        AgreedError: On all ranks, if one rank has no such interface.
    """

    def __init__(self, comm: MPI.Intracomm, interface: str):
        super().__init__()
        own = psutil.net_if_addrs().get(interface, [])
        address = next((each.address for each in own if each.family == socket.AF_INET), None)
        agree(comm, address is not None, f"network interface {interface} does not exist or has no IPv4 address")
        with socket.create_server((address, 0)) as server:
            addresses = comm.allgather(server.getsockname())
            self.right = self.enter_context(socket.create_connection(addresses[(comm.rank + 1) % comm.size]))
            expected = comm.allgather(self.right.getsockname())[comm.rank - 1]
            while (accepted := server.accept())[1] != expected:  # anyone can connect to the port
                accepted[0].close()
            self.left = self.enter_context(accepted[0])
        for connection in (self.right, self.left):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setblocking(False)
        self.out, self.into = memoryview(bytes(BLOCK)), memoryview(bytearray(BLOCK))

    def exchange(self, nbytes: int) -> None:
        """Send `nbytes` bytes to the next rank in the TCP ring while receiving as many from the previous rank.

        Raises:
            TimeoutError: If no data moves for a minute.
            ConnectionError: If a neighbour has closed its connection.
        """
        to_send = to_receive = nbytes
        poll = select.poll()
        poll.register(self.left, select.POLLIN)
        poll.register(self.right, select.POLLOUT)
        while to_send or to_receive:
            if not poll.poll(TIMEOUT * 1000):
                raise TimeoutError(
                    f"raw TCP exchange of {nbytes} bytes made no progress for {TIMEOUT:.0f} s: "
                    f"{to_send} bytes left to send, {to_receive} to receive"
                )
            if to_receive:
                to_receive -= self._receive(to_receive)
                if not to_receive:
                    poll.unregister(self.left)
            if to_send:
                to_send -= self._send(to_send)
                if not to_send:
                    poll.unregister(self.right)

    def _receive(self, nbytes: int) -> int:
        """Receive up to `nbytes` bytes without blocking, and return the number received."""
        with suppress(BlockingIOError):
            received = self.left.recv_into(self.into, min(nbytes, BLOCK))
            if not received:
                raise ConnectionError("the left neighbour has closed its connection")
            return received
        return 0

    def _send(self, nbytes: int) -> int:
        """Send up to `nbytes` bytes without blocking, and return the number sent."""
        with suppress(BlockingIOError):
            return self.right.send(self.out[: min(nbytes, BLOCK)])
        return 0


@contextmanager
def network(comm: MPI.Intracomm, link: Link | None, interface: str = "eth0") -> Iterator[Neighbours | None]:
    """Connect the ranks in a ring of plain TCP connections on `interface`. Collective over `comm`.

    Yields None instead if `link` is None, which means that the job does not run on virtual hosts.
    """
    if link is None:
        yield None
        return
    with Neighbours(comm, interface) as neighbours:
        yield neighbours
