"""An all-reduce between groups of replicas: the programs of the executor, with groups in place of ranks."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from functools import partial

import numpy as np
from numpy.typing import NDArray

from hpcdist.executor.averaged import Averaged, room_for
from hpcdist.executor.bind import BoundProgram
from hpcdist.executor.lifecycle import IDLE, Bound
from hpcdist.faults.replication.replica import Bytes, Replica
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.lower import lower
from hpcdist.schedule.program import Kind, Program
from hpcdist.transport.keyed import Key
from hpcdist.util.backoff import wait_until

SEGMENT = 1 << 20  # bytes; each is an entry of the log
MESSAGES = "messages"


class GroupTransport:
    """Groups exchange the messages of a program, which are bound in its order."""

    def __init__(self, replica: Replica, program: Program) -> None:
        self.replica, self.rank, self.size = replica, replica.group, len(replica.groups)
        self._keys = (op.key for op in program.operations if op.kind in (Kind.SEND, Kind.RECV))

    def send(self, memory: NDArray, peer: int, tag: int) -> _Send:
        """Bind a send to a group."""
        return _Send(self.replica, Key(0, 0, *next(self._keys), self.rank), _bytes_of(memory), peer)

    def receive(self, memory: NDArray, peer: int, tag: int) -> _Receive:
        """Bind a receive from a group."""
        return _Receive(self.replica, Key(0, 0, *next(self._keys), peer), _bytes_of(memory))


class _Message:
    native = None

    def __init__(self, replica: Replica, key: Key, memory: Bytes, peer: int = -1) -> None:
        self.replica, self.key, self.memory, self.peer = replica, key, memory, peer

    def wait(self) -> None:
        wait_until(self.test)

    def test(self) -> bool:
        return True

    def free(self) -> None:
        """Nothing to give up."""


class _Send(_Message):
    """Complete at once: what is sent is a copy, which another replica may ask for."""

    def start(self) -> None:
        key = self.key._replace(run=self.replica.run)
        self.replica.send(self.peer, key, self.memory.copy())


class _Receive(_Message):
    def start(self) -> None:
        """It comes without being asked for."""

    def test(self) -> bool:
        return self.replica.taken(self.key._replace(run=self.replica.run), self.memory)


def _bytes_of(memory: NDArray) -> Bytes:
    return memory.reshape(-1).view(np.uint8)


class ReplicatedProgram(Bound):
    """An all-reduce in place, in which each group of replicas contributes once."""

    executor = "python"

    def __init__(self, replica: Replica, schedule: Schedule, buffer: NDArray, op: str = "sum") -> None:
        """Bind.

        Args:
            replica: This rank's part in its group.
            schedule: An all-reduce of as many ranks as there are groups.
            buffer: What the group contributes, and then the result; C-contiguous, in host memory.
            op: How reductions combine.
        """
        self.replica, self._buffer = replica, _bytes_of(buffer)
        self.name = f"{schedule.name} of {buffer.size} {buffer.dtype} ({op})"
        room = room_for(buffer.dtype, op, at_once=False)
        chunk_map = ChunkMap.near_equal(schedule, buffer.size)
        if room.each > 1:
            chunk_map = chunk_map.stretched(room.each)
        segment = max(1, SEGMENT // room.dtype.itemsize)
        program = lower(schedule, replica.group, chunk_map, segment, average=room.op == "avg")
        bind = partial(BoundProgram, program, GroupTransport(replica, program), op=room.op)
        if room == (1, buffer.dtype, op):
            self.inner: Bound = bind(buffer)
        else:
            array = np.empty(room.each * buffer.size, room.dtype)
            self.inner = Averaged(bind(array), array, buffer, buffer, schedule.size, None)
        self._hears_from = {op.peer for op in program.operations if op.kind is Kind.RECV}
        self._tells = {op.peer for op in program.operations if op.kind is Kind.SEND}
        self._rest: Iterator[str] = iter(())
        self._waits_for = ""
        self.requests, self.payload = [], self.inner.payload
        super().__init__()

    def __call__(self) -> object:
        """Run and block until the result is there."""
        self._see_turn()
        return super().__call__()

    def start(self) -> None:
        """Begin a run; goes as far as it can without waiting."""
        self._see_turn()
        super().start()

    def _see_turn(self) -> None:
        """Refuse to run beside another sum, which does neither any harm."""
        if self._state == IDLE and not self.replica.is_free():
            raise RuntimeError("another sum of these groups is still running; they are run one after the other")

    def _phases(self) -> Iterator[str]:
        """A run, which says what it waits for."""
        replica = self.replica
        replica.begin(self.name, self._hears_from, self._tells)
        given = replica.contribute(self._buffer.copy() if replica.by_data else self._buffer)
        while not replica.taken(given, self._buffer):
            yield "a majority of its group to have what it contributes"
        self.inner.start()
        while not self.inner.test():
            yield MESSAGES
        replica.tell_done(self._hears_from)
        while not replica.is_agreed():
            yield "a majority of its group to have the same"
        replica.tell_done([replica.group])
        while not replica.is_free():
            yield "others to have the result"

    def _begin(self) -> None:
        self._rest, self._waits_for = self._phases(), ""

    def _attempt(self) -> bool:
        if self.replica.look() or not self._waits_for:
            self._waits_for = next(self._rest, "")
        return not self._waits_for

    def _complete(self) -> None:
        wait_until(self._attempt)

    close = Bound.free

    def _forget(self) -> None:
        self.inner.free()
        self._buffer, self._rest = np.empty(0, np.uint8), iter(())

    def _position(self) -> Hashable:
        return self.replica.run, self._waits_for, self.replica.log.raft.commit

    def describe(self) -> str:
        """What it waits for."""
        replica = self.replica
        where = f"rank {replica.rank} (replica {replica.number} of group {replica.group}, run {replica.run})"
        if self._waits_for == MESSAGES:
            return f"{where}: {self.inner.describe()}"
        return f"{where} waits for {self._waits_for}" if self._waits_for else f"{where} is between two runs"
