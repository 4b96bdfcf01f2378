"""The host side of cancellation: locate the function that a host is executing, interrupt it, or end the process.

A host reads no commands while it executes a function. The controller therefore sends these requests to the listener of
the host's TCP transport, which answers in other threads. The state is read from the host's stack, so calls cost nothing
extra.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import FrameType

from hpcdist.controller.host_program import HostProgram, Interrupted, Turn
from hpcdist.controller.tcp import TcpTransport
from hpcdist.controller.trace import Kernel
from hpcdist.errors import HUNG
from hpcdist.mpi.out_of_band import LIBRARY_PATHS
from hpcdist.util.signals import handled
from hpcdist.util.watchdog import WATCHDOG, current_frames

logger = logging.getLogger(__name__)

SIGNAL = signal.SIGRTMIN  # MPI launchers and batch systems use SIGUSR1 and SIGUSR2
CHECK_INTERVAL = 1.0  # seconds between checks that the controller still exists
EXIT_DELAY = 0.2  # seconds in which the reply to an exit request is sent


class RunningFunction:
    """Observes and interrupts the functions of the host that runs in the calling thread.

    Args:
        rank: The host's global rank.
        order: The host's queue of turns.
        programs: The host's programs, by number.
    """

    def __init__(self, rank: int, order: deque[Turn], programs: Mapping[int, HostProgram]) -> None:
        self._rank, self._order, self._programs = rank, order, programs
        self._thread = threading.get_ident()
        self._owns_process = threading.current_thread() is threading.main_thread()  # only then can it handle signals

    @contextmanager
    def reachable(self, others: TcpTransport | None) -> Iterator[None]:
        """During the `with` block, answer the watchdog, and the controller's requests through `others`."""
        ended, before = threading.Event(), WATCHDOG.busy
        if others:
            others.answer = lambda request: self._handle(**request)
        if self._owns_process:
            WATCHDOG.busy = self.location
            if others:
                threading.Thread(target=self._exit_with_controller, args=(others, ended), daemon=True).start()
        try:
            with handled([SIGNAL] if others and self._owns_process else [], self._raise_if_cancelled):
                yield
        finally:
            ended.set()
            WATCHDOG.busy = before

    def location(self) -> str:
        """Return the name and the current line of the function that is executing, or "" if there is none."""
        frames = _function_frames(current_frames().get(self._thread))
        with suppress(IndexError):  # no function is executing, or it has just returned
            frame = next((each for each in frames if not each.f_code.co_filename.startswith(LIBRARY_PATHS)), frames[0])
            part, code = self._order[0].part, frame.f_code
            return f"{part.next_function} ({code.co_filename}, line {frame.f_lineno}, in {code.co_name})"
        return ""

    def _is_cancelled(self) -> bool:
        with suppress(IndexError):
            return self._order[0].part.skips
        return False

    def _handle(self, cancelled: Sequence[Sequence[int]] = (), exits: bool = False) -> tuple[str, bool]:
        """Return the location of the function that is executing, and whether its run is cancelled.

        Args:
            cancelled: For some programs, their number and that of their last cancelled run. A function of such a run
                is interrupted.
            exits: Whether to end this process.
        """
        for number, run in cancelled:
            if part := self._programs.get(number):
                part.cancel(run)
        location = self.location()
        is_cancelled = bool(location) and self._is_cancelled()
        if exits and self._owns_process:
            threading.Timer(EXIT_DELAY, self._exit, [f"{location or 'a function'} could not be interrupted"]).start()
        elif cancelled and is_cancelled and self._owns_process:
            signal.pthread_kill(self._thread, SIGNAL)
        return location, is_cancelled

    def _raise_if_cancelled(self, _: int, frame: FrameType | None) -> None:
        if _function_frames(frame) and self._is_cancelled():  # the host may have moved on since the signal was sent
            raise Interrupted

    def _exit_with_controller(self, others: TcpTransport, ended: threading.Event) -> None:
        while not ended.wait(CHECK_INTERVAL):
            if others.has_lost_watched() and (location := self.location()):
                self._exit(f"it lost its connection to the controller while executing {location}")

    def _exit(self, reason: str) -> None:
        logger.error("hpcdist: rank %d exits, because %s.", self._rank, reason)
        os._exit(HUNG)


def _function_frames(frame: FrameType | None) -> list[FrameType]:
    """Return the frames of a stack that belong to the call of a sharded function, innermost first."""
    frames = []
    while frame:
        frames.append(frame)
        if frame.f_code is Kernel.results.__code__:
            return frames
        frame = frame.f_back
    return []
