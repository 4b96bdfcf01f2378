"""Raft as a pure function: `step(state, event)` returns a server's next state and the messages to send.

This module uses no network, disk or clock. Time advances through `Tick` events and random timeouts are seeded from the
state, so the same events always produce the same run.

Section numbers (§) refer to D. Ongaro and J. Ousterhout, "In Search of an Understandable Consensus Algorithm", USENIX
ATC 2014. "Thesis" is D. Ongaro, "Consensus: Bridging Theory and Practice", Stanford 2014. As in the thesis, a leader
steps down when it loses contact with a majority, and elections start with a pre-vote. As a simplification, appends are
not pipelined: a leader waits for a follower's reply and then sends all new entries as one batch.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from typing import Any

from hpcdist.faults.raft.log import Entry, Log
from hpcdist.faults.raft.messages import (
    Appended,
    AppendEntries,
    Campaign,
    Compact,
    Event,
    InstallSnapshot,
    Message,
    Outdated,
    Propose,
    RequestVote,
    Tick,
    Vote,
)


class Role(Enum):
    """A server's role in the current term."""

    FOLLOWER = "follower"
    TRIAL = "pre-candidate"  # runs a pre-vote to check that it could win
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True)
class Group:
    """The members and timing parameters of a Raft group.

    Attributes:
        members: IDs of all servers. The group makes progress while a majority of them is alive.
        witnesses: Members that vote and count towards a majority, but store no commands and never become leader.
        heartbeat: Maximum interval between a leader's messages, in seconds.
        patience: Minimum election timeout in seconds. The actual timeout is random, between one and two times this.
        batch: Maximum number of entries per message.
    """

    members: tuple[int, ...]
    witnesses: frozenset[int] = frozenset()
    heartbeat: float = 0.1
    patience: float = 1.0
    batch: int = 1000

    @property
    def pairs_suffice(self) -> bool:
        """Whether the Raft group has at most three members, so that the leader and one follower form a majority.

        A follower can then commit an entry as soon as it receives it.
        """
        return len(self.members) <= 3


@dataclass
class State:
    """The state of one Raft server (§5, figure 2).

    If the server may restart, the caller must persist `term`, `voted_for` and `log` before sending any message.

    Attributes:
        leader: Leader of the current term, if known.
        commit: Index of the last committed entry.
        now: Time of the last `Tick`, in seconds.
        heard: Time at which the election timer was last reset: by a leader's message, a granted vote or the start of a
            campaign. On a leader, the time of the last contact with a majority.
        timeout: Current election timeout in seconds, counted from `heard`.
        votes: Candidate only: the servers that granted their vote.
        next: Leader only: for each follower, the index of the next entry to send.
        match: Leader only: for each follower, the last index known to match the leader's log.
        told: Leader only: for each follower, the commit index that the follower knows.
        answered: Leader only: for each follower, the time of its last reply.
        awaited: Leader only: the followers with an outstanding request.
        beat: Leader only: the time of the last heartbeat.
    """

    id: int
    group: Group
    term: int = 0
    voted_for: int | None = None
    log: Log = field(default_factory=Log)
    role: Role = Role.FOLLOWER
    leader: int | None = None
    commit: int = 0
    now: float = 0.0
    heard: float = 0.0
    timeout: float = 0.0
    votes: frozenset[int] = frozenset()
    next: Mapping[int, int] = field(default_factory=dict)
    match: Mapping[int, int] = field(default_factory=dict)
    told: Mapping[int, int] = field(default_factory=dict)
    answered: Mapping[int, float] = field(default_factory=dict)
    awaited: frozenset[int] = frozenset()
    beat: float = 0.0

    def __post_init__(self) -> None:
        self.timeout = self.timeout or patience(self)

    def __copy__(self) -> State:
        new = object.__new__(State)  # four times as fast as the default `copy`
        new.__dict__.update(self.__dict__)
        return new

    def restarted(self) -> State:
        """Return the state after a crash and restart: a follower that has only the persistent fields."""
        return State(self.id, self.group, self.term, self.voted_for, self.log, commit=self.log.start, now=self.now)

    @property
    def others(self) -> list[int]:
        """IDs of the other servers in the group."""
        return [member for member in self.group.members if member != self.id]


def step(state: State, event: Event) -> tuple[State, list[Message]]:
    """Apply one event to a Raft server.

    Args:
        state: The server's current state. It is not modified.
        event: A message from another server, or a local event such as `Tick` or `Propose`.

    Returns:
        The next state and the messages to send. The network may drop, delay, duplicate or reorder them.
    """
    s = copy(state)  # a shallow copy suffices: collections are replaced, never mutated
    if not isinstance(event, Message):
        return s, _EVENT_HANDLERS[type(event)](s, event)
    if isinstance(event.body, RequestVote) and stands_by_leader(s, event.body):
        return s, []
    if event.term > s.term:
        follow(s, event.term)
    if event.term < s.term:
        return s, [to(s, event.src, Outdated())]
    return s, _MESSAGE_HANDLERS[type(event.body)](s, event.src, event.body)


def to(s: State, member: int, body: Any) -> Message:
    """Build a message from this server to `member` in the current term."""
    return Message(s.id, member, s.term, body)


def follow(s: State, term: int, leader: int | None = None) -> None:
    """Become a follower in `term`. Entering a later term clears the vote (§5.1)."""
    if term > s.term:
        s.term, s.voted_for = term, None
    s.role, s.leader = Role.FOLLOWER, leader


# --- elections (§5.2, §5.4.1) ---


def patience(s: State) -> float:
    """Return a randomized Raft election timeout in seconds. Randomization makes split votes rare."""
    return s.group.patience * (1 + Random(hash((s.id, s.term, s.now))).random())


def stands_by_leader(s: State, request: RequestVote) -> bool:
    """Return whether to ignore a vote request because this server heard from a leader recently.

    This keeps a disconnected server from disrupting a working leader (Ongaro's Raft thesis, 4.2.3).
    """
    return s.leader is not None and not request.vacant and s.now - s.heard < s.group.patience


def tick(s: State, event: Tick) -> list[Message]:
    """Advance the clock: a leader sends heartbeats, and other servers start a pre-vote after the election timeout."""
    s.now = event.now
    if s.role is Role.LEADER:
        return _leader_tick(s)
    if s.now - s.heard < s.timeout or s.id in s.group.witnesses:
        return []
    return campaign(s, trial=True)


def campaign(s: State, trial: bool = False, vacant: bool = False) -> list[Message]:
    """Request votes from all other servers. With `trial`, run a pre-vote, which does not increment the term."""
    if not trial:
        s.term, s.voted_for = s.term + 1, s.id
    s.role, s.leader = Role.TRIAL if trial else Role.CANDIDATE, None
    s.votes, s.heard, s.timeout = frozenset([s.id]), s.now, patience(s)
    request = RequestVote(s.log.last, s.log.last_term, trial, vacant)
    return elected(s) or [to(s, member, request) for member in s.others]


def appointed(state: State, leader: int) -> State:
    """Return a new Raft server's state with `leader` installed for the first term, so that no election is needed."""
    s = copy(state)
    s.term, s.voted_for = 1, leader
    if s.id == leader:
        s.role, s.votes = Role.CANDIDATE, frozenset(s.group.members)
        elected(s)
    return s


def requested(s: State, src: int, request: RequestVote) -> list[Message]:
    """Handle a `RequestVote`: grant or deny the vote."""
    granted = up_to_date(s, request) and (request.trial or may_vote(s, src))
    if granted and not request.trial:
        s.voted_for, s.heard = src, s.now
    return [to(s, src, Vote(granted, request.trial))]


def may_vote(s: State, src: int) -> bool:
    """Return whether this server may vote for `src`: one vote per term, first come, first served (§5.2)."""
    return s.voted_for in (None, src)


def up_to_date(s: State, request: RequestVote) -> bool:
    """Return whether the candidate's log is at least as up to date as this server's (§5.4.1)."""
    return (request.last_term, request.last) >= (s.log.last_term, s.log.last)


def voted(s: State, src: int, vote: Vote) -> list[Message]:
    """Handle a `Vote`: count it if it was granted for the current campaign."""
    if s.role is not (Role.TRIAL if vote.trial else Role.CANDIDATE) or not vote.granted:
        return []
    s.votes |= {src}
    return elected(s)


def elected(s: State) -> list[Message]:
    """Advance this server if a majority has voted for it, and return the messages to send.

    Winning a pre-vote starts the real election; winning the election makes the server the leader.
    """
    if 2 * len(s.votes) <= len(s.group.members):
        return []
    if s.role is Role.TRIAL:
        return campaign(s)
    s.role, s.leader, s.awaited = Role.LEADER, s.id, frozenset()
    s.next, s.match = dict.fromkeys(s.others, s.log.last + 1), dict.fromkeys(s.others, 0)
    s.told, s.answered = dict.fromkeys(s.others, 0), dict.fromkeys(s.others, s.now)
    s.log = s.log.appended(Entry(s.term))  # a no-op entry, needed to commit entries of earlier terms (§5.4.2, §8)
    return replicate(s)


# --- the log (§5.3, §5.4.2) ---


def _leader_tick(s: State) -> list[Message]:
    """Do the leader's periodic work: send heartbeats, or step down if it has lost contact with a majority.

    Heartbeats also resend lost entries. Stepping down follows Ongaro's Raft thesis, 6.2.
    """
    s.heard = sorted([s.now, *s.answered.values()])[-(len(s.group.members) // 2 + 1)]
    if s.now - s.heard >= s.group.patience:
        s.heard = s.now
        follow(s, s.term)
    elif s.now - s.beat >= s.group.heartbeat:
        s.beat = s.now
        return [append(s, member) for member in s.others]
    return []


def propose(s: State, event: Propose) -> list[Message]:
    """Append a command to the log and replicate it. Do nothing if this server is not the leader."""
    if s.role is not Role.LEADER:
        return []
    s.log = s.log.appended(Entry(s.term, event.command))
    return replicate(s)


def replicate(s: State) -> list[Message]:
    """Advance the commit index, and send updates to each lagging follower that has no outstanding request."""
    s.commit = committed(s)
    lacking = [m for m in s.others if s.next[m] <= s.log.last or s.told[m] < s.commit]
    return [append(s, member) for member in lacking if member not in s.awaited]


def committed(s: State) -> int:
    """Return the leader's new commit index: that of the last log entry stored on a majority of the servers.

    The index advances only if that entry is from the current term (Raft paper, §5.4.2).
    """
    last = sorted([s.log.last, *s.match.values()])[-(len(s.group.members) // 2 + 1)]
    return last if last > s.commit and s.log.term(last) == s.term else s.commit


def append(s: State, member: int) -> Message:
    """Build the leader's next message to a follower: its missing log entries, or a snapshot if they were compacted."""
    previous = s.next[member] - 1
    s.awaited, s.told = s.awaited | {member}, {**s.told, member: s.commit}
    term, is_witness = s.log.term(previous), member in s.group.witnesses
    if term is None:
        snapshot = None if is_witness else s.log.snapshot
        return to(s, member, InstallSnapshot(s.log.start, s.log.start_term, snapshot))
    entries = s.log.between(previous, previous + s.group.batch)
    if is_witness:
        entries = tuple(Entry(entry.term) for entry in entries)
    return to(s, member, AppendEntries(previous, term, entries, s.commit))


def appending(s: State, src: int, request: AppendEntries) -> list[Message]:
    """Handle the leader's `AppendEntries` on a follower: store the entries and return the reply.

    If the logs do not match, the reply carries the follower's commit index, from which the leader resends.
    """
    follow(s, s.term, src)
    s.heard = s.now
    if not fits(s.log, request):
        return [to(s, src, Appended(s.commit))]
    s.log = s.log.merged(request.previous, request.entries)
    last = request.previous + len(request.entries)
    is_committed = s.group.pairs_suffice and s.log.term(last) == s.term
    s.commit = max(s.commit, last if is_committed else min(request.commit, last))
    return [to(s, src, Appended(last))]


def fits(log: Log, request: AppendEntries) -> bool:
    """Run the consistency check: return whether the log matches the leader's up to `request.previous` (§5.3)."""
    return request.previous < log.start or log.term(request.previous) == request.previous_term


def installing(s: State, src: int, request: InstallSnapshot) -> list[Message]:
    """Handle an `InstallSnapshot`, keeping any log entries that follow the snapshot (§7)."""
    follow(s, s.term, src)
    s.heard = s.now
    if request.last > s.commit:
        matches = s.log.term(request.last) == request.last_term
        entries = s.log.between(request.last, s.log.last) if matches else ()
        s.log, s.commit = Log(entries, request.last, request.last_term, request.snapshot), request.last
    return [to(s, src, Appended(request.last))]


def appended(s: State, src: int, answer: Appended) -> list[Message]:
    """Handle a follower's acknowledgement on the leader: record how much of the log it has, and send it the rest."""
    if s.role is not Role.LEADER:
        return []
    match = max(answer.last, s.match[src])
    s.match, s.next = {**s.match, src: match}, {**s.next, src: match + 1}
    s.answered, s.awaited = {**s.answered, src: s.now}, s.awaited - {src}
    if s.group.pairs_suffice and s.log.term(match) == s.term:
        s.told = {**s.told, src: match}
    return replicate(s)


def compact(s: State, event: Compact) -> list[Message]:
    """Replace the committed entries up to `event.last` with a snapshot."""
    if s.log.start < event.last <= s.commit:
        s.log = s.log.compacted(event.last, event.snapshot)
    return []


_EVENT_HANDLERS: Mapping[type, Any] = {
    Tick: tick,
    Propose: propose,
    Campaign: lambda s, event: campaign(s, vacant=True),
    Compact: compact,
}
_MESSAGE_HANDLERS: Mapping[type, Any] = {
    RequestVote: requested,
    Vote: voted,
    AppendEntries: appending,
    InstallSnapshot: installing,
    Appended: appended,
    Outdated: lambda s, src, body: [],
}
