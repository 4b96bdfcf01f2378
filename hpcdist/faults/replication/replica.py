"""The replication protocol: a group of ranks acts as one rank of a schedule and tolerates the loss of a minority.

The ranks of a group are its *replicas*. Data sent to a group is committed once a majority of the replicas has it in
their Raft log. There are two modes:

- Checksum mode: all replicas contribute the same input, receive the same data and compute the same result. Each one
  receives from its counterpart in the sending group, or from another replica if the counterpart fails. The log holds
  only checksums. Replicas compute without waiting for the log, but return a result only after the checksums of all its
  inputs are committed and match.
- Data mode: the log holds the group's input and all received data, so replicas may contribute different inputs; the
  leader's input is used. Only the leader receives data, and the followers compute on committed entries.

Sent data is kept until no replica can request it again. Duplicates are dropped.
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

INPUT = -1  # special step number that marks a group's own input
END = sys.maxsize  # run number of the shutdown

Bytes = NDArray[np.uint8]


class Chunk(NamedTuple):
    """Data sent from one group to another. `plan` describes the sender's operation and must match the receiver's."""

    key: Key
    data: Bytes
    plan: str


class Subscribe(NamedTuple):
    """A request to receive all chunks addressed to `group` from run `run` onwards, except the keys in `have`."""

    group: int
    run: int
    have: frozenset[Key]


class Done(NamedTuple):
    """A notice that the sender needs nothing more from the receiver in run `run`."""

    run: int


class FatalError(NamedTuple):
    """A fatal error, sent to all ranks so that each one raises it."""

    text: str


class Replica:
    """One rank's protocol state as a member of a replica group.

    Attributes:
        groups: The ranks of each group. A rank's position in its group is its replica index.
        group: Index of this rank's group.
        number: This rank's replica index.
        run: Number of runs started so far.
        log: The group's Raft log.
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
        self._arrived: dict[Key, tuple[Bytes, Any]] = {}  # received chunks: (data, value for the log)
        self._sent: list[tuple[int, Chunk]] = []
        self._early: list[tuple[int, Chunk]] = []  # (sender, chunk) pairs that belong to the next run
        self._done = {rank: 0 for ranks in groups for rank in ranks}  # by rank: the last run for which it sent Done
        self._plan = ""
        self._source_groups: Collection[int] = ()
        self._target_groups: Collection[int] = ()
        first = not by_data or self.number == 0  # replicas with the same index pair up until one fails
        self._sources = {group: ranks[self.number] for group, ranks in enumerate(groups) if first}
        self._readers = {group: {ranks[self.number]} if first else set() for group, ranks in enumerate(groups)}
        self._losses, self._error = 0, ""

    # --- a run ---

    def begin(self, plan: str, hears_from: Collection[int], tells: Collection[int]) -> None:
        """Start a run of `plan` that receives from the groups in `hears_from` and sends to the groups in `tells`.

        Raises:
            AgreedError: A rank reported a fatal error earlier, or `leave` was called.
        """
        if self._error:
            raise AgreedError(self._error)
        self._sent.clear()
        self._arrived.clear()
        self.log.forget(self.run)
        self.run += 1
        self._plan, self._source_groups, self._target_groups = plan, hears_from, tells
        early, self._early = self._early, []
        for src, chunk in early:
            self._handle(src, chunk)

    def contribute(self, data: Bytes) -> Key:
        """Submit this replica's input for the current run, and return the key to pass to `taken`."""
        key = Key(0, self.run, 0, INPUT, 0, 0, self.group)
        self._arrive(key, data)
        return key

    def send(self, group: int, key: Key, data: Bytes) -> None:
        """Send a chunk to the replicas of `group` that subscribe to this one. Do not modify `data` afterwards."""
        chunk = Chunk(key, data, self._plan)
        self._sent.append((group, chunk))
        for rank in self._readers[group]:
            self.messenger.send(rank, chunk)

    def taken(self, key: Key, memory: Bytes) -> bool:
        """Copy the chunk with `key` into `memory` if it is available, and return whether it was."""
        if key not in (self.log.settled if self.by_data else self._arrived):
            return False
        data = self.log.settled[key] if self.by_data else self._arrived[key][0]
        if data is not memory:
            memory[:] = data
        return True

    def is_agreed(self) -> bool:
        """Return whether all data that this replica used in the current run is committed.

        Raises:
            AgreedError: This replica's input or received data differs from the leader's.
        """
        if self.by_data:
            return True
        for key, (_, checksum) in self._arrived.items():
            if key not in self.log.settled:
                return False
            if checksum != self.log.settled[key]:
                what = "contributed" if key.step == INPUT else "received"
                self.give_up(
                    f"rank {self.rank} {what} data that differs from its leader's ({key}). All replicas of a group "
                    "must contribute bitwise identical inputs, unless Replicated is created with by_data=True."
                )
        return True

    def tell_done(self, groups: Collection[int]) -> None:
        """Notify all replicas of `groups` that this replica needs nothing more from them in the current run."""
        for rank in self._ranks_of(groups):
            self.messenger.send(rank, Done(self.run))

    def is_free(self) -> bool:
        """Return whether every live rank that could request data from this replica is done with the current run."""
        lost = self.messenger.lost
        return all(
            self._done[rank] >= self.run or rank in lost for rank in self._ranks_of({self.group, *self._target_groups})
        )

    def _ranks_of(self, groups: Collection[int]) -> set[int]:
        """Return the ranks of `groups`, excluding this rank."""
        return {rank for group in groups for rank in self.groups[group]} - {self.rank}

    def leave(self) -> None:
        """Start the shutdown: a final, empty run that completes when all live ranks have called `leave`."""
        self.run, self._target_groups, self._error = END, range(len(self.groups)), "the replica groups are closed"
        self.tell_done(self._target_groups)

    # --- incoming messages ---

    def look(self) -> bool:
        """Process incoming messages and replace a failed leader or sender, without blocking.

        Returns:
            Whether a message arrived or a new failure was detected.

        Raises:
            AgreedError: A group has lost its majority, or a rank reported a fatal error.
        """
        incoming, new_failures = self.messenger.receive(), len(self.messenger.lost) > self._losses
        for src, message in incoming:
            self._handle(src, message)
        if new_failures:
            self._count_losses()
        self.log.look()
        if self.log.is_led_here or not self.by_data:
            for group in self._source_groups:
                if self._sources.get(group, -1) in self.messenger.lost or group not in self._sources:
                    self._subscribe(group)
        return bool(incoming) or new_failures

    def _count_losses(self) -> None:
        """Raise AgreedError if any group has lost its majority."""
        lost = {rank for rank in self.messenger.lost if self._done[rank] < END}  # ignore ranks that shut down cleanly
        for group, ranks in enumerate(self.groups):
            if 2 * len(lost.intersection(ranks)) >= len(ranks):
                gone = ", ".join(str(rank) for rank in ranks if rank in lost)
                raise AgreedError(
                    f"group {group} has lost ranks {gone} of its {len(ranks)} replicas; a majority must survive"
                )
        self._losses = len(self.messenger.lost)

    def _handle(self, src: int, message: Any) -> None:
        match message:
            case Message():
                if self.log.hear(message):
                    for key, (_, value) in self._arrived.items():
                        self.log.put(key, value)
            case Chunk(key, data, plan):
                if key.run > self.run:
                    self._early.append((src, message))
                elif key.run == self.run and plan != self._plan:
                    self.give_up(
                        f"rank {src} runs {plan} but rank {self.rank} runs {self._plan}. "
                        "Run the same plans in the same order on all ranks."
                    )
                elif key.run == self.run:
                    self._arrive(key, data)
            case Subscribe(group, run, have):
                self._readers[group].add(src)
                for reader, chunk in self._sent:
                    if reader == group and chunk.key.run >= run and chunk.key not in have:
                        self.messenger.send(src, chunk)
            case Done(run):
                self._done[src] = run
            case FatalError(text):
                self._error = text
                raise AgreedError(text)

    def _arrive(self, key: Key, data: Bytes) -> None:
        """Store a chunk unless it is a duplicate. The leader also appends the chunk or its checksum to the log."""
        if key not in self._arrived:
            value = data if self.by_data else xxhash.xxh3_64_intdigest(data.data)
            self._arrived[key] = data, value
            self.log.put(key, value)

    def _subscribe(self, group: int) -> None:
        """Subscribe to a surviving replica of `group`, because this rank has no sender there or its sender failed."""
        survivors = [rank for rank in self.groups[group] if rank not in self.messenger.lost]
        source = self._sources[group] = survivors[self.number % len(survivors)]
        have = {key for key in {*self._arrived, *self.log.present} if key.sender == group}
        self.messenger.send(source, Subscribe(self.group, self.run, frozenset(have)))

    def give_up(self, text: str) -> None:
        """Raise AgreedError with the message `text` on all ranks."""
        for rank in self._done:
            if rank != self.rank:
                self.messenger.send(rank, FatalError(text))
        self._error = text
        raise AgreedError(text)
