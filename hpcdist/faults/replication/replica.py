"""One of several ranks that together take the part of one rank in a schedule, which so outlives a minority of them.

The ranks of such a *group* are its *replicas*. What the group is sent counts when a majority of them has it in the log
that they keep by Raft. There are two ways:

- By checksums: all replicas contribute the same, are sent the same, each by a replica of the other group, or by another
  one if that is lost, and compute the same. The log has the checksums of all that. They go on without waiting for
  it, but nobody has a result before a majority has the checksums of all that went into it, and they are right.
- By data: what the group contributes and is sent is in the log itself, and replicas need not contribute the same.
  What the leader has counts. Only it is sent data, and the others go on with what is committed.

What was sent is kept until nobody can ask for it again, and what comes twice is dropped.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import numpy as np
import xxhash
from numpy.typing import NDArray

from hpcdist.errors import AgreedError
from hpcdist.faults.raft.messages import Message
from hpcdist.faults.replication.group_log import GroupLog
from hpcdist.transport import Messenger
from hpcdist.transport.keyed import Key

INPUT = -1  # in place of a step: what a group contributes
END = sys.maxsize  # a run after which there is none

Bytes = NDArray[np.uint8]


class Chunk(NamedTuple):
    """What a group sends to another; `plan` says in words what it runs, which must be the same everywhere."""

    key: Key
    data: Bytes
    plan: str


class Subscribe(NamedTuple):
    """Send me what your group sends to `group`, from this run on, but for what I `have`."""

    group: int
    run: int
    have: frozenset[Key]


class Done(NamedTuple):
    """In this run I do not need you any more."""

    run: int


class Trouble(NamedTuple):
    """Nobody can go on; says why."""

    text: str


class Replica:
    """A rank's part in its group, and in what that exchanges with others.

    Attributes:
        groups: The ranks of each group; their places are their numbers as replicas.
        group: The one of this rank.
        number: Of this rank among its replicas.
        run: How many runs have begun.
        log: What the group agrees on.
    """

    def __init__(
        self,
        groups: Sequence[Sequence[int]],
        messenger: Messenger,
        by_data: bool = False,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self.groups, self.messenger, self.by_data = groups, messenger, by_data
        self.rank = messenger.rank
        self.group = next(number for number, ranks in enumerate(groups) if self.rank in ranks)
        self.number, self.run = groups[self.group].index(self.rank), 0
        self.log = GroupLog(tuple(groups[self.group]), messenger, clock)
        self._arrived: dict[Key, tuple[Bytes, Any]] = {}  # what was sent here: the data, and what the log has of it
        self._sent: list[tuple[int, Chunk]] = []
        self._early: list[tuple[int, Chunk]] = []  # of the next run, and who has sent them
        self._done = {rank: 0 for ranks in groups for rank in ranks}  # the last run in which it needs this one no more
        self._plan = ""
        self._hears_from: Collection[int] = ()
        self._tells: Collection[int] = ()
        first = not by_data or self.number == 0  # replicas with the same number send to each other, unless one is lost
        self._sources = {group: ranks[self.number] for group, ranks in enumerate(groups) if first}
        self._readers = {group: {ranks[self.number]} if first else set() for group, ranks in enumerate(groups)}
        self._losses, self._trouble = 0, ""

    # --- a run ---

    def begin(self, plan: str, hears_from: Collection[int], tells: Collection[int]) -> None:
        """Begin a run of a plan, in which the group hears from some groups, and tells some.

        Raises: AgreedError if a rank was in trouble before, or after `leave`.
        """
        if self._trouble:
            raise AgreedError(self._trouble)
        self._sent.clear()
        self._arrived.clear()
        self.log.forget(self.run)
        self.run += 1
        self._plan, self._hears_from, self._tells = plan, hears_from, tells
        early, self._early = self._early, []
        for src, chunk in early:
            self._hear(src, chunk)

    def contribute(self, data: Bytes) -> Key:
        """Offer what the group may contribute; the key by which it is taken."""
        key = Key(0, self.run, 0, INPUT, 0, 0, self.group)
        self._arrive(key, data)
        return key

    def send(self, group: int, key: Key, data: Bytes) -> None:
        """Send to all replicas of a group that hear from this one; the data must not change any more."""
        chunk = Chunk(key, data, self._plan)
        self._sent.append((group, chunk))
        for rank in self._readers[group]:
            self.messenger.send(rank, chunk)

    def taken(self, key: Key, memory: Bytes) -> bool:
        """Whether what was sent to the group is there to go on with; then it is in the memory."""
        if key not in (self.log.settled if self.by_data else self._arrived):
            return False
        data = self.log.settled[key] if self.by_data else self._arrived[key][0]
        if data is not memory:
            memory[:] = data
        return True

    def is_agreed(self) -> bool:
        """Whether a majority of the group has in its log all that this replica went on with.

        Raises: AgreedError if this replica was sent, or contributes, something else than the leader.
        """
        if self.by_data:
            return True
        for key, (_, checksum) in self._arrived.items():
            if key not in self.log.settled:
                return False
            if checksum != self.log.settled[key]:
                what = "contributes other bits" if key.step == INPUT else f"was sent other bits ({key})"
                self.give_up(
                    f"rank {self.rank} {what} than its leader. All replicas of a group must contribute the same, bit "
                    "for bit, unless the log keeps the data."
                )
        return True

    def tell_done(self, groups: Collection[int]) -> None:
        """Say to all replicas of some groups that this one does not need them in this run any more."""
        for rank in self._ranks_of(groups):
            self.messenger.send(rank, Done(self.run))

    def is_free(self) -> bool:
        """Whether nobody who is alive may still need this replica in this run."""
        lost = self.messenger.lost
        return all(self._done[rank] >= self.run or rank in lost for rank in self._ranks_of({self.group, *self._tells}))

    def _ranks_of(self, groups: Collection[int]) -> set[int]:
        """The ranks of some groups, without this one."""
        return {rank for group in groups for rank in self.groups[group]} - {self.rank}

    def leave(self) -> None:
        """Begin a last run, in which there is nothing to do but to hear that it is the last one of all."""
        self.run, self._tells, self._trouble = END, range(len(self.groups)), "these groups were closed"
        self.tell_done(self._tells)

    # --- what others say ---

    def look(self) -> bool:
        """Take what has come, and see that there is a leader, and somebody who sends; does not wait.

        Returns: whether there was anything new.

        Raises: AgreedError if a group has lost its majority, or a rank is in trouble.
        """
        came, are_lost = self.messenger.receive(), len(self.messenger.lost) > self._losses
        for src, message in came:
            self._hear(src, message)
        if are_lost:
            self._count_losses()
        self.log.look()
        if self.log.is_led_here or not self.by_data:
            for group in self._hears_from:
                if self._sources.get(group, -1) in self.messenger.lost or group not in self._sources:
                    self._subscribe(group)
        return bool(came) or are_lost

    def _count_losses(self) -> None:
        """See that each group has a majority left."""
        lost = {rank for rank in self.messenger.lost if self._done[rank] < END}  # the others have ended as they should
        for group, ranks in enumerate(self.groups):
            if 2 * len(lost.intersection(ranks)) >= len(ranks):
                gone = ", ".join(str(rank) for rank in ranks if rank in lost)
                raise AgreedError(f"group {group} has lost ranks {gone}, of {len(ranks)}: its log needs a majority")
        self._losses = len(self.messenger.lost)

    def _hear(self, src: int, message: Any) -> None:
        match message:
            case Message():
                if self.log.hear(message):
                    for key, (_, value) in self._arrived.items():
                        self.log.put(key, value)
            case Chunk(key, data, plan):
                if key.run > self.run:
                    self._early.append((src, message))
                elif key.run == self.run and plan != self._plan:
                    self.give_up(f"rank {src} runs {plan} where rank {self.rank} runs {self._plan}")
                elif key.run == self.run:
                    self._arrive(key, data)
            case Subscribe(group, run, have):
                self._readers[group].add(src)
                for reader, chunk in self._sent:
                    if reader == group and chunk.key.run >= run and chunk.key not in have:
                        self.messenger.send(src, chunk)
            case Done(run):
                self._done[src] = run
            case Trouble(text):
                self._trouble = text
                raise AgreedError(text)

    def _arrive(self, key: Key, data: Bytes) -> None:
        """Keep what is new; a leader puts it into the log."""
        if key not in self._arrived:
            value = data if self.by_data else xxhash.xxh3_64_intdigest(data.data)
            self._arrived[key] = data, value
            self.log.put(key, value)

    def _subscribe(self, group: int) -> None:
        """Ask a replica that is left to send what another one has sent, or nobody so far."""
        left = [rank for rank in self.groups[group] if rank not in self.messenger.lost]
        source = self._sources[group] = left[self.number % len(left)]
        have = {key for key in {*self._arrived, *self.log.present} if key.sender == group}
        self.messenger.send(source, Subscribe(self.group, self.run, frozenset(have)))

    def give_up(self, text: str) -> None:
        """Raise on all ranks."""
        for rank in self._done:
            if rank != self.rank:
                self.messenger.send(rank, Trouble(text))
        self._trouble = text
        raise AgreedError(text)
