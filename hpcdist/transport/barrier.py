"""Intra-node barriers, over messages or shared-memory flags, that also make each rank's writes visible to the others.

A barrier is a `Request`: start it, then test or wait for completion.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.machine_code import code_of
from hpcdist.transport import Request, Transport, barrier_flags


class Barrier(Request, Protocol):
    """A non-blocking barrier with the interface of a `Request`."""

    def waits_for(self) -> str:
        """Describe the rank and the event that the barrier is waiting for, for watchdog reports."""


class MessageBarrier:
    """A dissemination barrier (Hensgen, Finkel and Manber).

    In round k, each rank sends an empty message to the rank 2**k places ahead and receives one from 2**k places behind.
    The MPI library orders memory as it passes a message, so a rank sees what the others wrote before the barrier.
    """

    native = None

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
        self._receives: list[Request] = [transport.receive(nothing, peer, tag) for peer in self._peers]
        self._sends: list[Request] = [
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

    def wait(self) -> None:
        """Block until all ranks have entered the barrier."""
        while not self.test():
            self._receives[self._round].wait()
            self._sends[self._round].wait()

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


class FlagBarrier:
    """A barrier in which each rank increments its own shared-memory flag and polls the others. Requires Numba.

    Attributes:
        job: The barrier's state array, which compiled code uses instead of the methods.
        meanwhile: Called periodically during a wait, because other ranks may need this rank to progress a message.
    """

    native = None

    def __init__(
        self, job: NDArray[np.int64], ranks: Sequence[int], what: str, meanwhile: Callable[[], object]
    ) -> None:
        """Create a barrier over `ranks` from the state array `job`, as built by `barrier_flags.job`.

        `what` completes the phrase "waits for rank N to have ..." in hang reports. `meanwhile` is called periodically
        during a wait.
        """
        self.job, self.meanwhile = job, meanwhile
        self._address, self._ranks, self._what = job.ctypes.data, ranks, what
        self._begin, self._is_over = (code_of("transport.barrier_loops", name).call for name in ("begin", "is_over"))

    def start(self) -> None:
        """Enter the barrier by incrementing this rank's flag."""
        self._begin(self._address)

    def test(self) -> bool:
        """Poll the flags once and return whether all ranks have arrived."""
        return bool(self._is_over(self._address, 1))

    def wait(self) -> None:
        """Poll the flags until all ranks have arrived."""
        while not self._is_over(self._address, barrier_flags.MAX_POLLS):
            self.meanwhile()

    def waits_for(self) -> str:
        """Describe, for hang reports, the first rank that has not been seen to reach the barrier."""
        return f"rank {barrier_flags.late(self.job, self._ranks)} to have {self._what}"

    def free(self) -> None:
        """Do nothing: the barrier holds no resources."""
