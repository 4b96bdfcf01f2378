"""Execution of an all-reduce schedule in which each rank of the schedule is a group of redundant ranks (replicas)."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from functools import partial

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs import codec_of
from hpcdist.collectives.agree.signature import accumulator_format
from hpcdist.collectives.run.averaged import Averaged
from hpcdist.collectives.run.bind import BoundProgram
from hpcdist.collectives.run.lifecycle import IDLE, Bound
from hpcdist.device.buffers import flat_bytes
from hpcdist.faults.replication.replica import Bytes, Replica
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.lower import lower
from hpcdist.schedule.program import OpKind, Program
from hpcdist.transport.coded import CodedTransport
from hpcdist.transport.keyed import MessageKey
from hpcdist.util.backoff import wait_until

SEGMENT = 1 << 20  # segment size in bytes; each segment is one log entry
MESSAGES = "messages"


class GroupTransport:
    """A transport whose peers are replica groups. Sends and receives must be created in program order."""

    def __init__(self, replica: Replica, program: Program) -> None:
        self.replica, self.rank, self.size = replica, replica.group, len(replica.groups)
        self._keys = (op.key for op in program.operations if op.kind in (OpKind.SEND, OpKind.RECV))

    def send(self, memory: NDArray, peer: int, tag: int) -> _Send:
        """Create a persistent send to the group `peer`."""
        return _Send(self.replica, MessageKey(0, 0, *next(self._keys), self.rank), flat_bytes(memory), peer)

    def receive(self, memory: NDArray, peer: int, tag: int) -> _Receive:
        """Create a persistent receive from the group `peer`."""
        return _Receive(self.replica, MessageKey(0, 0, *next(self._keys), peer), flat_bytes(memory))


class _Message:
    def __init__(self, replica: Replica, key: MessageKey, memory: Bytes, peer: int = -1) -> None:
        self.replica, self.key, self.memory, self.peer = replica, key, memory, peer

    def wait(self) -> None:
        wait_until(self.test)

    def test(self) -> bool:
        return True

    def free(self) -> None:
        """Do nothing: the request holds no resources."""


class _Send(_Message):
    """A send to a replica group that completes at once. It keeps a copy of the data to resend after a failure."""

    def start(self) -> None:
        key = self.key._replace(run=self.replica.run)
        self.replica.send(self.peer, key, self.memory.copy())


class _Receive(_Message):
    def start(self) -> None:
        """Do nothing: incoming data is buffered on arrival, so no receive has to be posted."""

    def test(self) -> bool:
        return self.replica.taken(self.key._replace(run=self.replica.run), self.memory)


class ReplicatedProgram(Bound):
    """An in-place all-reduce to which each replica group contributes once. Create it with `Replicated.plan`."""

    executor = "python"

    def __init__(self, replica: Replica, schedule: Schedule, buffer: NDArray, op: str = "sum", codec: str = "") -> None:
        """Bind a schedule to a buffer.

        Args:
            replica: This rank's replica state.
            schedule: An all-reduce schedule with one rank per group.
            buffer: Holds the group's input before each run and the result afterwards. C-contiguous, in host memory.
            op: Reduction operation.
            codec: The compression of each message, for a float32 sum.
        """
        self.replica, self._buffer = replica, flat_bytes(buffer)
        self.name = f"{schedule.name} of {buffer.size} {buffer.dtype} ({op})"
        accumulator = accumulator_format(buffer.dtype, op, at_once=False)
        chunk_map = ChunkMap.near_equal(schedule, buffer.size)
        if accumulator.each > 1:
            chunk_map = chunk_map.stretched(accumulator.each)
        segment = max(1, buffer.size if codec else SEGMENT // accumulator.dtype.itemsize)  # a codec takes whole chunks
        program = lower(schedule, replica.group, chunk_map, segment, average=accumulator.op == "avg")
        transport = GroupTransport(replica, program)
        starts = [chunk_map.start(chunk) for chunk in range(schedule.chunks + 1)]
        self.coded = CodedTransport(transport, codec_of(codec), starts) if codec else None
        bind = partial(BoundProgram, program, self.coded or transport, op=accumulator.op)
        if accumulator == (1, buffer.dtype, op):
            self.inner: Bound = bind(buffer)
        else:
            array = np.empty(accumulator.each * buffer.size, accumulator.dtype)
            self.inner = Averaged(bind(array), array, buffer, buffer, schedule.size, None)
        self._source_groups = {op.peer for op in program.operations if op.kind is OpKind.RECV}
        self._target_groups = {op.peer for op in program.operations if op.kind is OpKind.SEND}
        self._rest: Iterator[str] = iter(())
        self._waits_for = ""
        self.requests, self.payload = [], self.inner.payload
        super().__init__()

    def __call__(self) -> object:
        """Run the all-reduce and block until it completes."""
        self._check_no_other_run()
        return super().__call__()

    def start(self) -> None:
        """Start the all-reduce and make as much progress as possible without blocking."""
        self._check_no_other_run()
        super().start()

    def _check_no_other_run(self) -> None:
        """Raise RuntimeError if another all-reduce is still running on the same replica groups.

        The error leaves both that all-reduce and this one usable.
        """
        if self._state == IDLE and not self.replica.is_free():
            raise RuntimeError("another all-reduce of these groups is still running; wait for it to finish first")

    def _phases(self) -> Iterator[str]:
        """Execute one replicated all-reduce as a generator. At each wait, it yields a description of the cause."""
        replica = self.replica
        replica.begin(self.name, self._source_groups, self._target_groups)
        given = replica.contribute(self._buffer.copy() if replica.by_data else self._buffer)
        while not replica.taken(given, self._buffer):
            yield "a majority of its group to commit the input"
        self.inner.start()
        while not self.inner.test():
            yield MESSAGES
        replica.send_done(self._source_groups)
        while not replica.is_agreed():
            yield "a majority of its group to commit matching checksums"
        replica.send_done([replica.group])
        while not replica.is_free():
            yield "the other replicas to finish the run"

    def _begin(self) -> None:
        self._rest, self._waits_for = self._phases(), ""

    def _attempt(self) -> bool:
        if self.replica.poll() or not self._waits_for:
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
        """Describe what this rank is waiting for, for watchdog reports."""
        replica = self.replica
        where = f"rank {replica.rank} (replica {replica.number} of group {replica.group}, run {replica.run})"
        if self._waits_for == MESSAGES:
            return f"{where}: {self.inner.describe()}"
        return f"{where} waits for {self._waits_for}" if self._waits_for else f"{where} is between two runs"
