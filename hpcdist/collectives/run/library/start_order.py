"""Agree on one order for plans that the ranks start in any order.

NCCL and MPI's blocking collectives want all ranks to issue the operations of a communicator in the same order. As in
Horovod, the ranks find the plans that all of them have started with a small all-reduce of a bit mask.
"""

from __future__ import annotations

from collections.abc import Callable
from threading import Lock

import numpy as np
from mpi4py import MPI

from hpcdist.transport.mpi import progress_mpi

MAX_PLANS = 4096  # bits of the mask


class StartOrder:
    """Launches started plans in the same order on all ranks. The constructor is collective over `comm`."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm.Dup()
        self._lock = Lock()
        self._bits: dict[int, int] = {}  # by the plan's tag
        self._started: dict[int, Callable[[], object]] = {}  # by bit; not launched yet
        self._mask = np.zeros(MAX_PLANS // 8, np.uint8)
        self._round: MPI.Request | None = None

    def why_full(self) -> str | None:
        """Return why no further plan can be registered, or None if one can."""
        if len(self._bits) >= MAX_PLANS:
            return f"{MAX_PLANS} plans of this communicator use it already"
        return None

    def register(self, tag: int) -> None:
        """Reserve a bit for the plan with `tag`. All ranks must register their plans in the same order."""
        self._bits.setdefault(tag, len(self._bits))

    def start(self, tag: int, launch: Callable[[], object]) -> None:
        """Note that this rank has started a plan. `poll` calls `launch`, which must not block, once all ranks have."""
        with self._lock:
            self._started[self._bits[tag]] = launch

    def poll(self) -> None:
        """Launch the plans that all ranks have started. Any thread may call this."""
        with self._lock:
            if self._round is None and self._started:
                self._begin_round()
            if self._round is None:
                progress_mpi()  # a rank that a launched plan waits for may itself be waiting for a message
            elif self._round.Test():
                self._round = None
                for bit in np.flatnonzero(np.unpackbits(self._mask)).tolist():
                    launch = self._started.pop(bit)
                    launch()

    def _begin_round(self) -> None:
        started = np.zeros(MAX_PLANS, bool)
        started[[*self._started]] = True
        self._mask[:] = np.packbits(started)
        self._round = self._comm.Iallreduce(MPI.IN_PLACE, self._mask, MPI.BAND)

    def close(self) -> None:
        """Free the communicator."""
        self._comm.Free()
