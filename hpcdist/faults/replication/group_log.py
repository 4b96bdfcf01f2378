"""The log that a group of ranks keeps by Raft, and who leads it, as one of them sees it.

Whether a rank is alive the network knows better than a clock does: only while there is no leader, time passes.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from hpcdist.faults.raft.core import Group, Role, State, step
from hpcdist.faults.raft.messages import Campaign, Compact, Event, Message, Propose, Tick
from hpcdist.transport import Messenger
from hpcdist.transport.keyed import Key

PATIENCE = 0.2  # seconds until a rank wants to lead, if the one whose turn it was has not won


class GroupLog:
    """Keys with what is known of each, in an order that all ranks of the group agree on.

    Args:
        members: The ranks of the group. The first of them leads as long as it lives.
        messenger: Of this rank.
        clock: Tells the time [s].

    Attributes:
        settled: What a majority has in its log, by key; of several entries with a key the first counts.
        present: Of a leader, the keys in its log.
        raft: The state of this rank's server.
    """

    def __init__(
        self, members: tuple[int, ...], messenger: Messenger, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self.settled: dict[Key, Any] = {}
        self.present: set[Key] = set()
        self.raft = State(messenger.rank, Group(members, heartbeat=PATIENCE, patience=PATIENCE))
        self._messenger, self._clock, self._members = messenger, clock, members
        self._applied = 0  # the last entry that is among the settled
        self._vacant, self._looked = 0.0, clock()  # how long there was no leader [s], and when it looked last
        if messenger.rank == members[0]:
            self._step(Campaign())

    @property
    def is_led_here(self) -> bool:
        """Whether this rank leads."""
        return self.raft.role is Role.LEADER

    def put(self, key: Key, value: Any) -> None:
        """Put what is known of a key into the log, if this rank leads and it is not there."""
        if self.is_led_here and key not in self.present:
            self.present.add(key)
            self._step(Propose((key, value)))

    def hear(self, message: Message) -> bool:
        """Take a message of another rank; whether this one leads since then."""
        led = self.is_led_here
        self._step(message)
        if led or not self.is_led_here:
            return False
        self.present = {entry.command[0] for entry in self.raft.log.entries if entry.command}
        return True

    def look(self) -> None:
        """If the leader is lost, the first rank that is left wants to be the next; then, who loses patience first."""
        now, lost = self._clock(), self._messenger.lost
        passed, self._looked = now - self._looked, now
        leader = self.raft.leader if self.raft.term else self._members[0]
        if leader is not None and leader not in lost:
            return
        if leader is not None and self.raft.id == next(rank for rank in self._members if rank not in lost):
            self._step(Campaign())
        else:
            self._vacant += passed
            self._step(Tick(self._vacant))

    def forget(self, run: int) -> None:
        """Forget all up to a run, of which no rank that is alive wants to know any more."""
        self.present = {key for key in self.present if key.run > run}
        self.settled = {key: value for key, value in self.settled.items() if key.run > run}
        old = self.raft.log.start
        for entry in self.raft.log.between(old, self._applied):
            if entry.command and entry.command[0].run > run:
                break
            old += 1
        self._step(Compact(old))

    def _step(self, event: Event) -> None:
        """Let the server take a step, and note what is committed."""
        self.raft, messages = step(self.raft, event)
        for message in messages:
            self._messenger.send(message.dst, message)
        log = self.raft.log
        for entry in log.between(max(self._applied, log.start), self.raft.commit):
            if entry.command:
                self.settled.setdefault(*entry.command)
        self._applied = self.raft.commit
