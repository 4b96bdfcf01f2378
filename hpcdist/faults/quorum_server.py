"""Quorum servers: a few ranks that replicate the job's membership with Raft and tolerate the loss of a minority.

Every rank sends its heartbeats and quorum requests to all servers. The Raft leader decides the next quorum. Once a
majority of the servers has logged the decision, every server announces it. A new leader can take over immediately,
because it has received the same heartbeats and requests.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from hpcdist.faults.quorum import Quorum, Rules, decide
from hpcdist.faults.raft.core import Group, Role, State, appointed, step
from hpcdist.faults.raft.messages import Compact, Event, Message, Propose, Tick

MAX_LOG_ENTRIES = 100  # log length above which the log is compacted
BATCH = 8  # entries per message; they must fit in a datagram
TICKS_PER_HEARTBEAT = 10  # how often the leader examines all ranks if nothing prompts it


class Heartbeat(NamedTuple):
    """A periodic message that reports a rank as alive. It can also request a new quorum (agreed set of live ranks).

    Attributes:
        rank: The sender.
        after: Number of the last quorum that the sender knows if it requests the next one; otherwise None.
        agrees: The sender's vote for `Quorum.agreed`. Used only in a request.
    """

    rank: int
    after: int | None = None
    agrees: bool = True


class Receipt(NamedTuple):
    """A server's reply to some of a rank's heartbeats, which shows that the server is alive."""

    server: int


class DeathNotice(NamedTuple):
    """A notice that a rank was killed, which saves the quorum servers from waiting for the heartbeat timeout."""

    rank: int


class AbortRound(NamedTuple):
    """A notice to all ranks to abandon the current collective, because a rank is silent or has reported a failure.

    Attributes:
        after: Number of the quorum that started the round.
    """

    after: int


class QuorumServer:
    """The state machine of one of the servers that agree, through Raft, on which ranks remain in the job.

    Each such agreement is a quorum. The caller provides the network and the clock.

    Args:
        rank: The rank that hosts this server.
        servers: The ranks of all servers; an odd number.
        rules: Conditions and timeouts for forming a quorum.
        expected: Ranks that are assumed to be alive at the start, so that the first quorum waits for them.
        now: Current time on this rank's clock, in seconds.
        last: The last quorum, if these servers replace an earlier set. The first of `servers` then starts as leader.

    Attributes:
        last: The last committed quorum.
    """

    def __init__(
        self,
        rank: int,
        servers: tuple[int, ...],
        rules: Rules,
        expected: Iterable[int] = (),
        now: float = 0.0,
        last: Quorum | None = None,
    ) -> None:
        self.servers, self.rules, self.last = servers, rules, last or Quorum()
        group = Group(servers, heartbeat=rules.heartbeat / 4, patience=rules.heartbeat / 2, batch=BATCH)
        self.raft = State(rank, group, now=now, heard=now)
        if last:
            self.raft = appointed(self.raft, servers[0])
        self._heard = dict.fromkeys(expected, now)
        self._asked: dict[int, float] = {}
        self._against: set[int] = set()  # ranks that requested the quorum with agrees=False
        self._warned = -1.0  # time of the last AbortRound
        self._applied = 0
        self._next_tick = float("-inf")
        self._alive = 0  # number of live ranks at the last examination

    def hear(self, now: float, message: Message | Heartbeat | DeathNotice | None = None) -> list[tuple[int, Any]]:
        """Advance the clock and process one message, if given.

        Args:
            now: Current time on this rank's clock, in seconds.
            message: A Raft message from another server, or a `Heartbeat` or `DeathNotice` message for any rank.

        Returns:
            The (destination rank, message) pairs to send: Raft messages, `Quorum` and `AbortRound`.
        """
        sent = self._step(Tick(now))
        asked = len(self._asked)
        had_veto = bool(self._against)
        if isinstance(message, Message):
            sent += self._step(message)
        elif isinstance(message, DeathNotice):
            self._heard[message.rank] = float("-inf")
        elif message:
            self._heard[message.rank] = now
            if message.after is not None:
                sent += self._answer(message.rank, message.after, now)
                if not message.agrees and message.rank in self._asked:
                    self._against.add(message.rank)
        # Examining all ranks after each of their heartbeats would take quadratic time.
        may_be_complete = len(self._asked) > asked and len(self._asked) >= self._alive
        is_first_veto = bool(self._against) and not had_veto
        if isinstance(message, Heartbeat) and now < self._next_tick and not (may_be_complete or is_first_veto):
            return sent
        if self.raft.role is Role.LEADER and self.raft.commit == self.raft.log.last and not self._replaced:
            self._next_tick = now + self.rules.heartbeat / TICKS_PER_HEARTBEAT
            members = self.last.ranks if self.rules.closed and self.last.ranks else self._heard
            self._alive = sum(rank in self._heard and now - self._heard[rank] < self.rules.healthy for rank in members)
            verdict = decide(self.last, self._heard, self._asked, now, self.rules)
            if isinstance(verdict, Quorum):
                sent += self._step(Propose(verdict._replace(agreed=self._against.isdisjoint(verdict.ranks))))
            else:
                sent += self._warn(now)
        return sent

    @property
    def _replaced(self) -> bool:
        """Whether this server is obsolete: all servers are replaced once one of them is excluded from the job."""
        return self.rules.closed and bool(self.last.ranks) and not all(map(self.last.has, self.servers))

    def _warn(self, now: float) -> list[tuple[int, Any]]:
        """Return notices that tell all ranks to abandon the current collective if a rank is silent or reported failure.

        The notices are repeated at most once per heartbeat interval.
        """
        ranks = self.last.ranks or self._heard  # the first collective precedes the first quorum
        silent = any(now - self._heard.get(rank, 0) >= self.rules.healthy for rank in ranks)
        if not (silent or self._against) or 0 <= self._warned > now - self.rules.heartbeat:
            return []
        self._warned = now
        notice = AbortRound(self.last.number)
        return [(rank, notice) for rank in ranks]

    def _answer(self, rank: int, after: int, now: float) -> list[tuple[int, Any]]:
        """Handle a rank's request for a quorum (an agreed set of live ranks) newer than number `after`.

        If the rank only missed the latest quorum, return a message that resends it. Otherwise record the request.
        """
        if after < self.last.number and (self.rules.closed or self.last.has(rank)):
            return [(rank, self.last)]
        self._asked.setdefault(rank, now)
        return []

    def _step(self, event: Event) -> list[tuple[int, Any]]:
        self.raft, messages = step(self.raft, event)
        return [*((message.dst, message) for message in messages), *self._apply()]

    def _apply(self) -> list[tuple[int, Any]]:
        """Adopt the membership decisions newly committed to the Raft log, and return messages that announce them.

        If several log entries carry the same sequence number, only the first counts.
        """
        log, announcements = self.raft.log, []
        if log.start > self._applied:
            self._applied, self.last = log.start, log.snapshot
        for entry in log.between(self._applied, self.raft.commit):
            if entry.command and entry.command.number == self.last.number + 1:
                self.last = entry.command
                self._asked = {rank: since for rank, since in self._asked.items() if not self.last.has(rank)}
                self._against &= self._asked.keys()
                self._warned = -1.0
                announcements += [(rank, self.last) for rank in self.last.ranks]
        self._applied = self.raft.commit
        if len(log.entries) > MAX_LOG_ENTRIES:
            self.raft, _ = step(self.raft, Compact(self._applied, self.last))
        return announcements
