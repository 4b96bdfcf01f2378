"""Many-to-many exchange of variable-length messages."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.device.buffers import is_read_only
from hpcdist.mpi.large_messages import as_bytes
from hpcdist.transport import PersistentRequest, Transport
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until


@contextmanager
def exchanging(
    transport: Transport, sends: Mapping[int, NDArray], receives: Mapping[int, NDArray], tag: int, spins: bool = False
) -> Iterator[None]:
    """Start sends and receives on entering the block, and wait for them on leaving it.

    Empty arrays and entries for this rank itself are skipped.

    Args:
        transport: Carries the messages.
        sends: Contiguous arrays to send, by destination rank.
        receives: Contiguous arrays to receive into, by source rank.
        tag: Tag of all messages.
        spins: Whether the wait polls without sleeping.
    """
    requests: list[PersistentRequest] = []
    for bind, memories in ((transport.receive, receives), (transport.send, sends)):
        others = {peer: memory for peer, memory in memories.items() if memory.size and peer != transport.rank}
        requests += [bind(memory, peer, tag) for peer, memory in others.items()]
    for request in requests:
        request.start()
    yield
    pending = [*requests]

    def complete() -> bool:
        pending[:] = [request for request in pending if not request.test()]
        return not pending

    with watchdog.waiting(f"rank {transport.rank} of {transport.size} waits for messages from {[*receives]}"):
        wait_until(complete, spins)
    for request in requests:
        request.free()


def exchange_sparsely(comm: MPI.Intracomm, messages: Mapping[int, NDArray], tag: int) -> dict[int, NDArray[np.uint8]]:
    """Exchange messages when receivers know neither their senders nor the sizes. Collective over `comm`.

    Uses synchronous sends followed by a non-blocking barrier (T. Hoefler, C. Siebert and A. Lumsdaine, "Scalable
    communication protocols for dynamic sparse data exchange", PPoPP 2010). All ranks must have returned from one call
    before any rank starts the next.

    Args:
        comm: The communicator.
        messages: Contiguous arrays to send, by destination rank.
        tag: A tag that nothing else uses during the call.

    Returns:
        The received bytes by source rank, in ascending rank order.
    """
    sends = []
    for peer, array in messages.items():
        with as_bytes(array.copy() if is_read_only(array) else array) as content:
            sends.append(comm.Issend(content, peer, tag))
    received: dict[int, NDArray[np.uint8]] = {}
    barriers: list[MPI.Request] = []

    def complete() -> bool:
        status = MPI.Status()
        while message := comm.Improbe(tag=tag, status=status):
            memory = received[status.source] = np.empty(status.Get_elements(MPI.BYTE), np.uint8)
            with as_bytes(memory) as content:
                message.Recv(content)
        if not barriers and MPI.Request.Testall(sends):
            barriers.append(comm.Ibarrier())
        return bool(barriers) and barriers[0].Test()

    with watchdog.waiting(f"rank {comm.rank} of {comm.size} waits for all ranks to finish a sparse exchange"):
        wait_until(complete)
    return dict(sorted(received.items()))
