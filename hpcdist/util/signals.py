"""Context managers that install or defer signal handlers for the duration of a block."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` converts each result to an enum, which is slow
import ctypes
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import FrameType

from hpcdist.util.shutdown import clean_up

Handler = Callable[[int, FrameType | None], object] | signal.Handlers
ENDINGS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
SIGACTION_NBYTES = 256  # more than any struct sigaction

_NUMBERS = range(1, signal.NSIG)
_sigaction = ctypes.PyDLL(None).sigaction


@contextmanager
def handled(numbers: Iterable[int], handler: Handler) -> Iterator[None]:
    """Install `handler` for the signals `numbers`, and restore the previous handlers when the block exits."""
    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, handler_before in before.items():
            signal.signal(number, handler_before)


@contextmanager
def interrupt_on_termination() -> Iterator[None]:
    """Raise `KeyboardInterrupt` on the first SIGINT, SIGTERM or SIGHUP, and ignore later ones during cleanup."""

    def end(number: int, frame: FrameType | None) -> None:
        for ending in ENDINGS:
            signal.signal(ending, signal.SIG_IGN)
        raise KeyboardInterrupt

    with handled(ENDINGS, end):
        yield


def cleaning_up_at_hangup() -> AbstractContextManager[None]:
    """Delete the job's temporary files before SIGHUP ends this process, as when its terminal is closed."""

    def end(number: int, frame: FrameType | None) -> None:
        clean_up()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    return handled([signal.SIGHUP] if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL else [], end)


class DeferredSignals:
    """A `with` block whose signals are handled only at its end, as they are after a call of a C function.

    Only Python's handlers are replaced meanwhile. The process's own signal actions and their flags stay as they are.
    """

    def __init__(self) -> None:
        self._handlers: dict[int, Callable[[int, FrameType | None], object]] = {}
        self._pending: dict[int, FrameType | None] = {}
        self._is_deferring = False

    def __enter__(self) -> None:
        if threading.current_thread() is threading.main_thread():
            handlers = zip(_NUMBERS, map(_signal.getsignal, _NUMBERS), strict=True)
            self._handlers = {number: handler for number, handler in handlers if callable(handler)}
            for number in self._handlers:
                _replace_handler(number, self._note)
            self._is_deferring = True

    def _note(self, number: int, frame: FrameType | None) -> None:
        if self._is_deferring:
            self._pending[number] = frame
        else:
            self._handlers[number](number, frame)

    def __exit__(self, *_: object) -> None:
        for number, handler in self._handlers.items():
            _replace_handler(number, handler)
        self._is_deferring = False
        self._deliver()

    def _deliver(self) -> None:
        if self._pending:
            number = min(self._pending)
            try:
                self._handlers[number](number, self._pending.pop(number))
            finally:
                self._deliver()


def _replace_handler(number: int, handler: Callable[[int, FrameType | None], object]) -> None:
    action = ctypes.create_string_buffer(SIGACTION_NBYTES)
    _sigaction(number, None, action)
    _signal.signal(number, handler)
    _sigaction(number, action, None)
