"""Stop a sweep on SIGINT, SIGTERM or SIGUSR1 without losing results.

The signal handler sets a flag. The ranks poll it collectively, so that they all stop at the same place.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Self

import numpy as np
from mpi4py import MPI

from hpcdist.util.signals import handled

SIGNALS = (signal.SIGINT, signal.SIGTERM)  # launchers forward Ctrl-C to the ranks as either signal


class StoppedError(Exception):
    """Some rank has received a signal. Raised on all ranks."""


class Interrupt(ExitStack):
    """Context manager that catches the requests to stop, so that a sweep can stop cleanly on all ranks.

    A second SIGINT or SIGTERM goes to the previous handler. SIGUSR1 announces a time limit, and a job repeats it.

    The callback `seen` runs immediately on the rank that receives a signal, because the launcher may kill the ranks
    before they have agreed to stop. A signal that the enclosing `outer` has caught counts too.
    """

    def __init__(self, comm: MPI.Intracomm, seen: Callable[[], object] = lambda: None, outer: Interrupt | None = None):
        super().__init__()
        self.comm = comm
        self.seen = seen
        self.number = 0
        self._outer = outer
        self._first_only = ExitStack()

    def __enter__(self) -> Self:
        self.enter_context(handled([signal.SIGUSR1], self._note))
        self.enter_context(self._first_only).enter_context(handled(SIGNALS, self._note))
        if self._outer and self._outer.number:
            self.number = self._outer.number
        return self

    def _note(self, number: int, frame: FrameType | None) -> None:
        if number in SIGNALS:
            self._first_only.close()
        if not self.number:
            self.number = number
            self.seen()

    def poll(self, team: MPI.Intracomm | None = None) -> None:
        """Raise `StoppedError` if any rank has received a signal. Collective over `team`, or else `comm`."""
        number = np.array(self.number)
        (team or self.comm).Allreduce(MPI.IN_PLACE, number, MPI.MAX)
        if number:
            self.number = int(number)
            raise StoppedError

    @property
    def exit_code(self) -> int:
        """The shell's exit code for the signal received (130 for Ctrl-C), or 0 if there was none."""
        return 128 + self.number if self.number else 0
