"""Messages from many ranks to many at once, of any lengths."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.transport import Request, Transport
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until


@contextmanager
def exchanging(
    transport: Transport, sends: Mapping[int, NDArray], receives: Mapping[int, NDArray], tag: int
) -> Iterator[None]:
    """Send and receive while the block runs, and wait for the end after it.

    Args:
        transport: How messages move.
        sends: By receiver, arrays without gaps. What is empty, or for this rank itself, is left out.
        receives: By sender, where to put what comes.
        tag: Of all.
    """
    requests: list[Request] = []
    for bind, memories in ((transport.receive, receives), (transport.send, sends)):
        others = {peer: memory for peer, memory in memories.items() if memory.size and peer != transport.rank}
        requests += [bind(memory, peer, tag) for peer, memory in others.items()]
    for request in requests:
        request.start()
    yield
    left = [*requests]

    def complete() -> bool:
        left[:] = [request for request in left if not request.test()]
        return not left

    with watchdog.waiting(f"rank {transport.rank} of {transport.size} waits for messages from {[*receives]}"):
        wait_until(complete)
    for request in requests:
        request.free()


def exchange_sparsely(comm: MPI.Intracomm, messages: Mapping[int, NDArray], tag: int) -> dict[int, NDArray[np.uint8]]:
    """Send some ranks a message each, where nobody knows who will hear from whom, nor how much. Collective.

    Synchronous sends are complete when they are received, and a barrier that does not block tells when all are (T.
    Hoefler, C. Siebert and A. Lumsdaine, "Scalable communication protocols for dynamic sparse data exchange", PPoPP
    2010). All ranks must have left it before any calls it again.

    Args:
        comm: The ranks.
        messages: By receiver, arrays without gaps.
        tag: Which nobody else uses meanwhile.

    Returns:
        By sender, ascending, the bytes that came.
    """
    sends = [comm.Issend([each, each.nbytes, MPI.BYTE], peer, tag) for peer, each in messages.items()]
    found: dict[int, NDArray[np.uint8]] = {}
    barriers: list[MPI.Request] = []

    def complete() -> bool:
        status = MPI.Status()
        while message := comm.Improbe(tag=tag, status=status):
            memory = found[status.source] = np.empty(status.Get_count(MPI.BYTE), np.uint8)
            message.Recv([memory, memory.nbytes, MPI.BYTE])
        if not barriers and MPI.Request.Testall(sends):
            barriers.append(comm.Ibarrier())
        return bool(barriers) and barriers[0].Test()

    with watchdog.waiting(f"rank {comm.rank} of {comm.size} waits for all ranks to take what they were sent"):
        wait_until(complete)
    return dict(sorted(found.items()))
