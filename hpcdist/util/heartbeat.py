"""Say at intervals what long work is doing, so that it cannot be taken for a hang. Short work prints nothing."""

from __future__ import annotations

import logging
import math
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic

from hpcdist.util.notes import PROGRESS
from hpcdist.util.output_streams import is_output_lost, is_watched
from hpcdist.util.stop_request import is_stop_requested
from hpcdist.util.text_files import printable

logger = logging.getLogger(PROGRESS)

QUIET = 5.0  # seconds before the first line, and between two on a terminal
IN_A_LOG = 30.0  # seconds between two lines elsewhere
AFTER_A_STOP = 1.0  # seconds before the first line once a stop has been requested
POLL = 0.5  # seconds
SECOND_CTRL_C = "a second Ctrl-C would lose it"

_running: list[_Heartbeat] = []
_last = {"output": -math.inf, "line": -math.inf}  # the times of any progress, and of this module's latest line


def count_as_output() -> None:
    """Postpone the next line, because the user has just seen other progress."""
    _last["output"] = monotonic()


@contextmanager
def heartbeat(describe: Callable[[], str] | str, *, in_logs: bool = False, at_stake: bool = False) -> Iterator[None]:
    """Log a line at intervals while the block lasts. Of nested blocks, only the innermost does.

    Args:
        describe: What is being done, or a function that another thread calls for that. "" stands for no line.
        in_logs: Whether to log it even if no terminal shows it.
        at_stake: Whether it is work that a stop request waits for, and that a second Ctrl-C would lose.
    """
    if not describe:
        yield
        return
    beat = _Heartbeat(describe, in_logs, at_stake)
    _running.append(beat)
    try:
        with suppress(RuntimeError):  # no thread starts once Python is exiting
            beat.start()
        yield
    finally:
        beat.ended.set()
        _running.remove(beat)


class _Heartbeat(threading.Thread):
    def __init__(self, describe: Callable[[], str] | str, in_logs: bool, at_stake: bool) -> None:
        super().__init__(name="hpcdist heartbeat", daemon=True)
        self.ended = threading.Event()
        self._describe = describe
        self._in_logs = in_logs
        self._at_stake = at_stake
        self._began = monotonic()
        self._is_stopping = False
        self._announce_stop_at = math.inf

    def run(self) -> None:
        while not self.ended.wait(POLL):
            self.poll()

    def poll(self) -> None:
        """Log a line if one is due."""
        with suppress(Exception):  # progress must never disturb the work
            if _running[-1] is self and self._is_due():
                self._speak()

    def _is_due(self) -> bool:
        now = monotonic()
        if self._at_stake and not self._is_stopping and is_stop_requested():
            self._is_stopping = True
            self._announce_stop_at = now + AFTER_A_STOP
        if not (self._in_logs or is_watched()):
            return False
        if now >= self._announce_stop_at:
            return True
        if is_watched():
            return now - max(_last["output"], _running[0]._began) >= QUIET and now - self._began >= AFTER_A_STOP
        return now - self._began >= QUIET and now - _last["line"] >= IN_A_LOG

    def _speak(self) -> None:
        text = self._describe() if callable(self._describe) else self._describe
        if not text or self.ended.is_set() or is_output_lost():
            return
        text += f", {monotonic() - self._began:.0f} s so far"
        if self._is_stopping:
            self._announce_stop_at = math.inf
            text += f"; the stop waits for that, and {SECOND_CTRL_C}"
        _last["line"] = _last["output"] = monotonic()
        if sys.stderr.isatty():
            sys.stderr.write("\r\x1b[K")  # another display may have left a line to be overwritten
        logger.warning("hpcdist: %s", printable(text))
