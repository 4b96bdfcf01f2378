"""Stop a sweep on SIGINT or SIGTERM without losing results.

The signal handler sets a flag. The ranks poll it collectively, so that they all stop at the same place.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Self

from mpi4py import MPI

from hpcdist.util.signals import handled

SIGNALS = (signal.SIGINT, signal.SIGTERM)  # launchers forward Ctrl-C to the ranks as either signal


class Interrupt(ExitStack):
    """Context manager that catches the first SIGINT or SIGTERM, so that a sweep can stop cleanly on all ranks.

    A second signal goes to the previous handler.

    The callback `seen` runs immediately on the rank that receives the signal, because the launcher may kill the ranks
    before they have agreed to stop.
    """

    def __init__(self, comm: MPI.Intracomm, seen: Callable[[], object] = lambda: None):
        super().__init__()
        self.comm, self.seen = comm, seen
        self.number = 0

    def __enter__(self) -> Self:
        self.enter_context(handled(SIGNALS, self._note))
        return self

    def _note(self, number: int, frame: FrameType | None) -> None:
        self.number = number
        self.close()
        self.seen()

    def agreed(self) -> bool:
        """Return whether any rank has received a signal. Collective over `comm`."""
        self.number = self.comm.allreduce(self.number, MPI.MAX)
        return self.number > 0

    @property
    def exit_code(self) -> int:
        """The shell's exit code for the signal received (130 for Ctrl-C), or 0 if there was none."""
        return 128 + self.number if self.number else 0
