"""The immutable log of a Raft server, with a snapshot in place of its oldest entries."""

from __future__ import annotations

from typing import Any, NamedTuple


class Entry(NamedTuple):
    """A command and the term in which a leader appended it. A command of None is a new leader's no-op entry."""

    term: int
    command: Any = None


class Log(NamedTuple):
    """An immutable Raft log. Indices start at 1, and methods that modify the log return a new one.

    Attributes:
        entries: The entries after the snapshot.
        start: Index of the last entry that the snapshot covers; 0 if there is no snapshot.
        start_term: Term of the entry at `start`.
        snapshot: The application's state after the entries up to `start`.
    """

    entries: tuple[Entry, ...] = ()
    start: int = 0
    start_term: int = 0
    snapshot: Any = None

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return self.start + len(self.entries)

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self.entries[-1].term if self.entries else self.start_term

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the entry does not exist or was compacted."""
        if index == self.start:
            return self.start_term
        return self.entries[index - self.start - 1].term if self.start < index <= self.last else None

    def between(self, after: int, until: int) -> tuple[Entry, ...]:
        """Return the entries with `after < index <= until`. `after` must be at least `start`."""
        return self.entries[after - self.start : until - self.start]

    def appended(self, *entries: Entry) -> Log:
        """Return a log with `entries` added at the end."""
        return self._replace(entries=self.entries + entries)

    def merged(self, previous: int, entries: tuple[Entry, ...]) -> Log:
        """Return a log with a leader's `entries` placed after index `previous`.

        An existing entry with the same index but a different term is removed, together with all later entries (§5.3).
        Nothing else is truncated, because the message may be an old one that arrived late.
        """
        for offset, entry in enumerate(entries):
            index = previous + 1 + offset
            if index > self.start and self.term(index) != entry.term:
                return self._replace(entries=self.between(self.start, index - 1) + entries[offset:])
        return self

    def compacted(self, index: int, snapshot: Any) -> Log:
        """Return a log in which `snapshot` replaces the entries up to `index`, which must be in the log (§7)."""
        term = self.term(index)
        assert term is not None
        return Log(self.entries[index - self.start :], index, term, snapshot)
