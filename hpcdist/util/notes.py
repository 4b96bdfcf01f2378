"""The channel for notes and warnings. The library reports them, and a command prints them and stores them.

Nothing here communicates. A command that wants the notes of all ranks on rank 0 passes them on itself, with
`Notebook.take` and `Notebook.receive`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from typing import Self

logger = logging.getLogger(__name__)

PROGRESS = "hpcdist.progress"  # the logger for long work, whose lines are not stored
MOST_STORED = 100

_logged: set[Hashable] = set()
_open: list[Notebook] = []


def as_note(text: str) -> str:
    """Prefix a message for the user with "note:", unless it already starts with "warning:"."""
    return text if text.startswith("warning:") else f"note: {text}"


def log_once(target: logging.Logger, text: str, key: Hashable = None, level: int = logging.WARNING) -> None:
    """Log `text`, unless this process has logged it, or another text with the same `key`, to `target`."""
    entry = target.name, level, key or text
    if entry not in _logged:
        _logged.add(entry)
        target.log(level, "%s", text, stacklevel=2)


def forget() -> None:
    """Let `log_once` log each text again."""
    _logged.clear()


def note(text: str, key: Hashable = None) -> None:
    """Report something about the running command once; see `log_once`. Without a `Notebook`, it is logged."""
    if _open:
        _open[-1].add(text, key)
    else:
        log_once(logger, text, key)


def notebook() -> Notebook:
    """Return the notebook of the running command, or an empty one."""
    return _open[-1] if _open else Notebook()


class Notebook(logging.Handler):
    """A context manager that collects this rank's notes, and the warnings of hpcdist's loggers, during a command.

    The warnings still go where they would have gone. Notes that no rank has shown are logged at the end.

    Attributes:
        stored: The latest notes and warnings, for a summary.
        waiting: The notes that have been neither shown nor passed on.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.stored: deque[str] = deque(maxlen=MOST_STORED)
        self.waiting: list[str] = []
        self._seen: set[Hashable] = set()
        self._show: Callable[[str], None] | None = None

    def __enter__(self) -> Self:
        _open.append(self)
        logging.getLogger("hpcdist").addHandler(self)
        return self

    def __exit__(self, *exception: object) -> None:
        logging.getLogger("hpcdist").removeHandler(self)
        _open.remove(self)
        for text in self.take():
            logger.warning("%s", text)

    def emit(self, record: logging.LogRecord) -> None:
        """Store a logged warning, and print it as Python does for a program without a handler of its own."""
        if record.name != PROGRESS:
            self.stored.append(record.getMessage().removeprefix("hpcdist: "))
        source: logging.Logger | None = logging.getLogger(record.name)
        while source and all(isinstance(handler, Notebook) for handler in source.handlers):
            source = source.parent
        if source is None and logging.lastResort and self is notebook():
            logging.lastResort.handle(record)

    def show_with(self, show: Callable[[str], None] | None) -> None:
        """Pass the waiting notes and all further ones to `show`. With None, let further ones wait."""
        self._show = show
        if show:
            for text in self.take():
                show(text)

    def add(self, text: str, key: Hashable = None) -> None:
        """Show a note or let it wait, unless it has been seen."""
        if self._seen.isdisjoint([text, key or text]):
            self._seen |= {text, key or text}
            (self._show or self.waiting.append)(text)

    def take(self) -> list[str]:
        """Return the waiting notes, which the caller must pass on."""
        waiting, self.waiting = self.waiting, []
        return waiting

    def receive(self, texts: Iterable[str]) -> None:
        """Take in notes that all ranks receive. Only a rank that shows notes does more than remember them."""
        for text in texts:
            if self._show:
                self.add(text)
            self._seen.add(text)
