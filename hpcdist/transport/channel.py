"""Non-blocking byte messages of any length between MPI ranks that may fail."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from threading import Lock

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.mpi.failures import has_ended, is_failure, unless_lost
from hpcdist.mpi.large_messages import as_bytes
from hpcdist.util.backoff import wait_until

Bytes = NDArray[np.uint8]


class Channel:
    """Tracks the pending sends and receives of a dedicated communicator, and keeps their memory alive.

    A rank's messages are received in the order in which it sent them. If it dies during a transfer, that message and
    all later ones are dropped. Several threads may send, but only one may receive.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm
        self._sent: deque[tuple[MPI.Request, Bytes | bytes]] = deque()
        self._sending = Lock()
        self._incoming: dict[int, deque[tuple[MPI.Request | None, Bytes]]] = {}  # by sender; None if it had died
        self._interrupted: set[int] = set()  # senders that died during a transfer

    def send(self, memory: Bytes | bytes, rank: int, tag: int = 0, *, synchronous: bool = False) -> None:
        """Start sending `memory`, which must not change afterwards. A message to a dead rank is dropped."""
        with self._sending, as_bytes(memory) as content:
            if request := unless_lost(self.comm.Issend if synchronous else self.comm.Isend, content, rank, tag):
                self._sent.append((request, memory))

    def release_newest_and_oldest(self) -> None:
        """Like `release_sent`, but test only the ends of the queue, so that a backlog does not slow the caller."""
        with self._sending:
            if self._sent and has_ended(self._sent[-1][0]):
                self._sent.pop()
            while self._sent and has_ended(self._sent[0][0]):
                self._sent.popleft()

    def release_sent(self) -> bool:
        """Release the memory of all completed sends, and return whether no send is pending."""
        if self._sent:
            with self._sending:
                self._sent = deque((request, memory) for request, memory in self._sent if not has_ended(request))
        return not self._sent

    def settle(self) -> None:
        """Block until all sends have completed."""
        wait_until(self.release_sent)

    def receive(self, tag: int = 0) -> Iterator[tuple[int, Bytes]]:
        """Start receiving the new messages with `tag`, and yield (sender, bytes) for those that are complete."""
        status = MPI.Status()
        while message := self._probe(tag, status):
            memory = np.empty(status.Get_elements(MPI.BYTE), np.uint8)
            with as_bytes(memory) as content:
                request = unless_lost(message.Irecv, content)
            self._incoming.setdefault(status.source, deque()).append((request, memory))
        for sender, queue in [*self._incoming.items()]:
            while queue:  # only the oldest is tested, because a short message may overtake a long one
                request, memory = queue[0]
                done = None if request is None else unless_lost(request.Test)
                if done is False:
                    break
                queue.popleft()
                if done is None:
                    self._interrupted.add(sender)
                elif sender not in self._interrupted:
                    yield sender, memory
            if not queue:
                del self._incoming[sender]

    def receive_next_into(self, memory: Bytes, sender: int, tag: int) -> None:
        """Start receiving into `memory`, which `receive` then yields before any other message of `sender`."""
        with as_bytes(memory) as content:
            request = unless_lost(self.comm.Irecv, content, sender, tag)
        self._incoming.setdefault(sender, deque()).appendleft((request, memory))

    def _probe(self, tag: int, status: MPI.Status) -> MPI.Message | None:
        """Return the next message, or None. Rank failures are acknowledged and ignored; a revocation is raised."""
        try:
            return self.comm.Improbe(tag=tag, status=status)
        except MPI.Exception as error:
            if not is_failure(error) or error.Get_error_class() == MPI.ERR_REVOKED:
                raise
        self.comm.Ack_failed()
        return unless_lost(self.comm.Improbe, tag=tag, status=status)  # another rank may have died since
