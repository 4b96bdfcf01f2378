"""The ranks that keep the quorum: three, of which any one may be lost, by the log of Raft.

All ranks say to all keepers that they are alive, and if they want to know who is in the world. The leader of the
keepers decides, and its verdict holds when a majority of them has it in the log; then every keeper tells it. Whoever
leads next knows who is alive and asks, as it was told as well.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from hpcdist.faults.quorum import Quorum, Rules, decide
from hpcdist.faults.raft.core import Group, Role, State, appointed, step
from hpcdist.faults.raft.messages import Compact, Event, Message, Propose, Tick

MOST = 100  # entries of a log before it is compacted
BATCH = 8  # entries in a message, so that it fits into a datagram also if each names thousands of ranks


class Heartbeat(NamedTuple):
    """A rank is alive.

    Attributes:
        rank: Which.
        after: The number of the last quorum it knows, if it asks for the next; else None.
        agrees: Whether all is well with it, if it asks.
    """

    rank: int
    after: int | None = None
    agrees: bool = True


class Dead(NamedTuple):
    """A rank is dead, which nobody need wait to find out."""

    rank: int


class AbortRound(NamedTuple):
    """Nobody need wait for what ranks have done together since a quorum: one is silent, or all is not well with it.

    Attributes:
        after: The number of the quorum.
    """

    after: int


class QuorumServer:
    """One of the keepers; it knows no network and no clock.

    Args:
        rank: This one.
        keepers: All of them, an odd number.
        rules: When ranks make a quorum.
        expected: Ranks that are taken for alive at first, so that the others wait for them.
        now: By the clock of this rank [s].
        last: The last quorum, if these keepers have taken over from others; then the first of them leads.

    Attributes:
        last: The last quorum that holds.
    """

    def __init__(
        self,
        rank: int,
        keepers: tuple[int, ...],
        rules: Rules,
        expected: Iterable[int] = (),
        now: float = 0.0,
        last: Quorum | None = None,
    ) -> None:
        self.keepers, self.rules, self.last = keepers, rules, last or Quorum()
        group = Group(keepers, heartbeat=rules.heartbeat / 4, patience=rules.heartbeat / 2, batch=BATCH)
        self.raft = State(rank, group, now=now, heard=now)
        if last:
            self.raft = appointed(self.raft, keepers[0])
        self._heard = dict.fromkeys(expected, now)
        self._asked: dict[int, float] = {}
        self._against: set[int] = set()  # of those who have asked
        self._warned = -1.0  # when ranks were last told that there is no hope
        self._applied = 0

    def hear(self, now: float, message: Message | Heartbeat | Dead | None = None) -> list[tuple[int, Any]]:
        """Notice what time it is, and take a message if there is one.

        Args:
            now: By the clock of this rank [s].
            message: Of another keeper, or of any rank.

        Returns: (rank, message) of all that is to be sent: to keepers, or a `Quorum` to a rank in it.
        """
        sent = self._step(Tick(now))
        if isinstance(message, Message):
            sent += self._step(message)
        elif isinstance(message, Dead):
            self._heard[message.rank] = float("-inf")
        elif message:
            self._heard[message.rank] = now
            if message.after is not None:
                sent += self._answer(message.rank, message.after, now)
                if not message.agrees and message.rank in self._asked:
                    self._against.add(message.rank)
        if self.raft.role is Role.LEADER and self.raft.commit == self.raft.log.last and not self._replaced:
            verdict = decide(self.last, self._heard, self._asked, now, self.rules)
            if isinstance(verdict, Quorum):
                sent += self._step(Propose(verdict._replace(agreed=self._against.isdisjoint(verdict.ranks))))
            else:
                sent += self._warn(now)
        return sent

    @property
    def _replaced(self) -> bool:
        """Whether others decide from now on, as a keeper is out for good."""
        return self.rules.closed and bool(self.last.ranks) and not {*self.keepers} <= {*self.last.ranks}

    def _warn(self, now: float) -> list[tuple[int, Any]]:
        """Once per heartbeat, tell ranks that wait for each other if there is no use in that."""
        silent = any(now - self._heard.get(rank, 0) >= self.rules.healthy for rank in self.last.ranks)
        if not (silent or self._against) or 0 <= self._warned > now - self.rules.heartbeat:
            return []
        self._warned = now
        return [(rank, AbortRound(self.last.number)) for rank in self.last.ranks]

    def _answer(self, rank: int, after: int, now: float) -> list[tuple[int, Any]]:
        """Tell a rank that has missed the last quorum, if it is in it, or out for good; else it wants the next."""
        if after < self.last.number and (rank in self.last.ranks or self.rules.closed):
            return [(rank, self.last)]
        self._asked.setdefault(rank, now)
        return []

    def _step(self, event: Event) -> list[tuple[int, Any]]:
        self.raft, messages = step(self.raft, event)
        return [*((message.dst, message) for message in messages), *self._apply()]

    def _apply(self) -> list[tuple[int, Any]]:
        """Let what is committed hold: of several with a number, the first."""
        log, told = self.raft.log, []
        if log.start > self._applied:
            self._applied, self.last = log.start, log.snapshot
        for entry in log.between(self._applied, self.raft.commit):
            if entry.command and entry.command.number == self.last.number + 1:
                self.last = entry.command
                self._asked = {rank: since for rank, since in self._asked.items() if rank not in self.last.ranks}
                self._against &= self._asked.keys()
                self._warned = -1.0
                told += [(rank, self.last) for rank in self.last.ranks]
        self._applied = self.raft.commit
        if len(log.entries) > MOST:
            self.raft, _ = step(self.raft, Compact(self._applied, self.last))
        return told
