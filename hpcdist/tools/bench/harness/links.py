"""A raw TCP ring between virtual hosts: a baseline for the links' rate, and a way to drain their token buckets."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from time import sleep
from typing import TYPE_CHECKING

import psutil

from hpcdist.tools.cluster.plan import BUCKET

if TYPE_CHECKING:
    from mpi4py import MPI

INTERFACE = "eth0"  # of a virtual host
BLOCK = memoryview(bytearray(1 << 20))  # the most that is sent or received at once; its contents do not matter
TIMEOUT = 60  # seconds in which no data moves
DRAINED = f"""An idle link would pass {BUCKET >> 10} KiB in one burst, so its token bucket is drained before each
sample. It regains some bytes during the barrier, which can make small arrays seem faster than the link."""


@dataclass(frozen=True)
class TcpRing:
    """A rank's connections to the next and from the previous rank, over links of `rate` bit/s."""

    comm: MPI.Intracomm
    rate: int
    right: socket.socket
    left: socket.socket

    def exchange(self, nbytes: int) -> None:
        """Send `nbytes` bytes to the next rank while receiving as many from the previous one."""
        to_send = to_receive = nbytes
        while to_send or to_receive:
            readable, writable, _ = select.select(
                [self.left] if to_receive else [], [self.right] if to_send else [], [], TIMEOUT
            )
            if not readable and not writable:
                raise TimeoutError(f"a raw TCP exchange of {nbytes} bytes made no progress for {TIMEOUT} s")
            if readable:
                received = self.left.recv_into(BLOCK[:to_receive])
                if not received:
                    raise ConnectionError("the previous rank has closed its raw TCP connection")
                to_receive -= received
            if writable:
                to_send -= self.right.send(BLOCK[:to_send])

    def drain(self, _case: str) -> None:
        """Empty the token buckets of all links. This is a `before` for `paired`. Collective."""
        self.comm.Barrier()
        sleep(BUCKET * 8 / self.rate)  # if all buckets are full, they become empty at the same time
        self.comm.Barrier()
        self.exchange(2 * BUCKET)


@contextmanager
def tcp_ring(comm: MPI.Intracomm, rate: int) -> Iterator[TcpRing]:
    """Connect the ranks, which must be on virtual hosts, in a ring. Collective."""
    address = next(each.address for each in psutil.net_if_addrs()[INTERFACE] if each.family == socket.AF_INET)
    with socket.create_server((address, 0)) as server:
        right = socket.create_connection(comm.allgather(server.getsockname())[(comm.rank + 1) % comm.size])
        previous = comm.allgather(right.getsockname())[comm.rank - 1]
        while (accepted := server.accept())[1] != previous:  # anyone can connect to the port
            accepted[0].close()
    with right, accepted[0] as left:
        right.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        right.setblocking(False)
        yield TcpRing(comm, rate, right, left)
