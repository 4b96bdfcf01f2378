"""The inputs of a Raft server: messages from other servers and local events. RPCs are named as in the Raft paper."""

from __future__ import annotations

from typing import Any, NamedTuple

from hpcdist.faults.raft.log import Entry


class RequestVote(NamedTuple):
    """A candidate's request for a vote (§5.2).

    Attributes:
        last: Index of the last entry in the candidate's log.
        last_term: Term of that entry.
        trial: Whether this is a pre-vote, sent before the candidate starts a new term (Raft thesis, 9.6).
        vacant: Whether the leader is known to be gone, so that voters need not wait for a timeout (Raft thesis, 4.2.3).
    """

    last: int
    last_term: int
    trial: bool = False
    vacant: bool = False


class Vote(NamedTuple):
    """The reply to a `RequestVote`. `trial` is True for a pre-vote."""

    granted: bool
    trial: bool = False


class AppendEntries(NamedTuple):
    """A Raft leader's message with its log entries after index `previous` and its commit index.

    A heartbeat is such a message without entries.
    """

    previous: int
    previous_term: int
    entries: tuple[Entry, ...]
    commit: int


class InstallSnapshot(NamedTuple):
    """A leader's snapshot up to index `last`, sent when the entries that a follower needs were compacted (§7)."""

    last: int
    last_term: int
    snapshot: Any


class Appended(NamedTuple):
    """The reply to `AppendEntries` and `InstallSnapshot`: the last index known to match the leader's log."""

    last: int


class Outdated(NamedTuple):
    """The reply to a message from an earlier term. It informs the sender of the current term."""


class Message(NamedTuple):
    """The envelope of a message between two servers. `term` is the sender's term."""

    src: int
    dst: int
    term: int
    body: RequestVote | Vote | AppendEntries | InstallSnapshot | Appended | Outdated


class Tick(NamedTuple):
    """A local event that advances the server's clock to `now`, in seconds."""

    now: float


class Propose(NamedTuple):
    """A client's request to append a command to the log. Servers other than the leader ignore it."""

    command: Any


class Campaign(NamedTuple):
    """A local event that starts a Raft election without a timeout, because the group is known to have no leader."""


class Compact(NamedTuple):
    """A local event that replaces the committed entries up to index `last` with `snapshot`."""

    last: int
    snapshot: Any = None


Event = Message | Tick | Propose | Campaign | Compact
