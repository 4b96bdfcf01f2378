"""A non-blocking barrier over messages: start it, then test or wait for completion."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcdist.transport import PersistentRequest, PolledRequest, Transport


class MessageBarrier(PolledRequest):
    """A dissemination barrier (Hensgen, Finkel and Manber).

    In round k, each rank sends an empty message to the rank 2**k places ahead and receives one from 2**k places behind.
    The MPI library orders memory as it passes a message, so a rank sees what the others wrote before the barrier.
    """

    def __init__(self, transport: Transport, ranks: Sequence[int], tag: int, what: str) -> None:
        """Create the persistent sends and receives for all rounds of the dissemination barrier.

        Args:
            transport: Carries the messages.
            ranks: The ranks that take part.
            tag: Tag of the messages.
            what: Completes the phrase "waits for rank N to have ..." in watchdog reports.
        """
        me, nothing = ranks.index(transport.rank), np.empty(0, np.uint8)
        distances = [1 << i for i in range((len(ranks) - 1).bit_length())]
        self._peers = [ranks[(me - distance) % len(ranks)] for distance in distances]
        self._receives: list[PersistentRequest] = [transport.receive(nothing, peer, tag) for peer in self._peers]
        self._sends: list[PersistentRequest] = [
            transport.send(nothing, ranks[(me + distance) % len(ranks)], tag) for distance in distances
        ]
        self._what = what
        self._round = 0

    def start(self) -> None:
        """Enter the barrier."""
        self._round = 0
        self._start_round()

    def _start_round(self) -> None:
        if self._round < len(self._peers):
            self._receives[self._round].start()
            self._sends[self._round].start()

    def test(self) -> bool:
        """Advance the barrier without blocking, and return whether it is complete."""
        while self._round < len(self._peers):
            if not (self._receives[self._round].test() and self._sends[self._round].test()):
                return False
            self._round += 1
            self._start_round()
        return True

    def waits_for(self) -> str:
        """Describe the rank whose message is outstanding. That rank may itself be waiting for another."""
        at = min(self._round, len(self._peers) - 1)
        return (
            f"rank {self._peers[at]} (or a rank that it waits for) to have {self._what}"
            if self._peers
            else "no other rank"
        )

    def free(self) -> None:
        """Release the persistent requests."""
        for bound in (self._receives, self._sends):
            for request in bound:
                request.free()
