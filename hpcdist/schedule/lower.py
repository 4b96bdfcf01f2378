"""From a schedule to one rank's program: messages cut into segments, and what must be complete before what.

What an operation depends on is found from the ranges that each reads and writes, so that with segments the reduction
of one, the receive of the next and the forwarding of the previous overlap, across steps, without changing what a step
means.

In an average each rank divides what it contributes by a power of two, not below the number of ranks, before it sends
it or adds to it; the complete sum is divided by what is left. So the average of finite floats is finite, whatever the
order of additions. It has the bits of the sum's quotient, but for numbers so small that the power of two rounds them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import cycle
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import NO_ROWS, Rows, Schedule, Transfer
from hpcdist.schedule.program import HERE, Kind, Operation, Place, Program
from hpcdist.schedule.reach import NEVER, Reach

NOBODY_REACHED = Reach()
SEGMENT = 4 << 20  # bytes of a piece of a message in host memory, unless there is a reason for less
# Bytes of the largest buffer in pieces that are sent at once: each is copied twice more, for which Open MPI keeps
# memory, and where cores are slower than links (two cores, 10 Gbit/s) larger buffers take up to 1.5 times as long so.
LARGEST_AT_ONCE = 1 << 24

T = TypeVar("T")


@dataclass
class Hazards:
    """Which operations last wrote, and have since read, each part of a rank's memory."""

    cuts: list[int] = field(default_factory=lambda: [0])
    writer: list[int | None] = field(default_factory=lambda: [None])
    readers: list[set[int]] = field(default_factory=lambda: [set()])

    def _parts(self, start: int, stop: int) -> range:
        """The indices of the parts that make up a range, after cutting at its ends."""
        return range(self._cut(start), self._cut(stop))

    def _cut(self, at: int) -> int:
        index = bisect_left(self.cuts, at)
        if index == len(self.cuts) or self.cuts[index] != at:
            self.cuts.insert(index, at)
            self.writer.insert(index, self.writer[index - 1])
            self.readers.insert(index, set(self.readers[index - 1]))
        return index

    def read(self, operation: int, start: int, stop: int) -> set[int]:
        """Note a read; returns the operations that must be complete before it."""
        parts = self._parts(start, stop)
        for part in parts:
            self.readers[part].add(operation)
        return {w for w in (self.writer[part] for part in parts) if w is not None}

    def is_written(self, start: int, stop: int) -> bool:
        """Whether anything has written there."""
        return any(self.writer[part] is not None for part in self._parts(start, stop))

    def unwritten(self, start: int, stop: int) -> list[tuple[int, int]]:
        """(start, stop) of each range there that nothing has written."""
        ranges: list[tuple[int, int]] = []
        for part in self._parts(start, stop):
            if self.writer[part] is None:
                begin = ranges.pop()[0] if ranges and ranges[-1][1] == self.cuts[part] else self.cuts[part]
                ranges.append((begin, self.cuts[part + 1]))
        return ranges

    def write(self, operation: int, start: int, stop: int) -> set[int]:
        """Note a write; returns the operations that must be complete before it."""
        before: set[int] = set()
        for part in self._parts(start, stop):
            before |= self.readers[part]
            if (writer := self.writer[part]) is not None:
                before.add(writer)
            self.writer[part], self.readers[part] = operation, set()
        return before - {operation}


@dataclass(frozen=True, slots=True)
class _Message:
    """A transfer in elements, as one rank sees it."""

    row: Transfer
    src_start: int
    dst_start: int
    count: int

    def cut(self, segment: int) -> Iterator[tuple[int, int]]:
        """(offset, count) of each segment; both ends cut alike, since both know the count."""
        for offset in range(0, self.count, segment):
            yield offset, min(segment, self.count - offset)


class _Lowering:
    """Builds the operations of one rank, step by step."""

    def __init__(
        self,
        schedule: Schedule,
        rank: int,
        chunk_map: ChunkMap,
        segments: Sequence[int],
        staged: bool,
        reach: Reach,
        average: bool,
        at_once: bool,
    ) -> None:
        self.schedule, self.rank, self.chunk_map, self.segments, self.staged = (
            schedule,
            rank,
            chunk_map,
            segments,
            staged,
        )
        self.reach = reach
        rows_of = dict(schedule.rows_of(rank))
        numbers = sorted({*rows_of, *reach.barriers})
        self.steps = [(number, self._messages(rows_of.get(number, NO_ROWS))) for number in numbers]
        self.incoming = [self._incoming(number, messages) for number, messages in self.steps]
        self.outgoing = [self._outgoing(messages) for _, messages in self.steps]
        self.inboxes, self.outboxes = _two_boxes(self.incoming), _two_boxes(self.outgoing)
        self.hazards: dict[int, Hazards] = defaultdict(Hazards)  # by whose memory it is
        self.operations: list[Operation] = []
        self.barrier: int | None = None  # the last one
        self.at_once = average and at_once
        self.room = 1 << (schedule.size - 1).bit_length() if average and not at_once else 1  # for the sum
        self.sums = self._sums() if schedule.size % self.room else {}

    def _messages(self, rows: Rows) -> list[_Message]:
        """The rows of a step that move any element at all."""
        start = self.chunk_map.start
        messages = []
        for row in rows:
            if count := self.chunk_map.elements(row.dst_chunk, row.count):
                messages.append(_Message(row, start(row.src_chunk), start(row.dst_chunk), count))
        return messages

    def _is_sent(self, m: _Message) -> bool:
        return m.row.src != m.row.dst and not self.reach.inside(m.row.src, m.row.dst)

    def _sends(self, m: _Message) -> bool:
        return m.row.src == self.rank and self._is_sent(m)

    def _receives(self, m: _Message) -> bool:
        return m.row.dst == self.rank and self._is_sent(m)

    def _incoming(self, number: int, messages: list[_Message]) -> dict[int, int]:
        """Which messages of a step cannot be received in place, with their counts; when staged, none can.

        Nor can those to be reduced, and those whose place is still read: receiving over what the same step sends would
        have to wait for the send, and the peer, doing the same, for ours.
        """
        reads = [(m.src_start, m.src_start + m.count) for m in messages if m.row.src == self.rank]
        boxed = {}
        for index, m in enumerate(messages):
            start, stop = m.dst_start, m.dst_start + m.count
            unfit = self.staged or m.row.reduce or any(a < stop and start < b for a, b in reads)
            if (self._receives(m) and unfit) or (number in self.reach.boxed and m.row.dst == self.rank):
                boxed[index] = m.count
        return boxed

    def _outgoing(self, messages: list[_Message]) -> dict[tuple[int, int], int]:
        """The ranges of a step that are copied out to be sent, with their counts: once, if they go to several ranks."""
        return {(m.src_start, m.count): m.count for m in messages if self.staged and self._sends(m)}

    def run(self) -> tuple[Operation, ...]:
        """All operations, each after those it depends on."""
        inbox = self.chunk_map.length
        outbox = inbox + sum(self.inboxes)
        inboxes, outboxes = cycle((inbox, inbox + self.inboxes[0])), cycle((outbox, outbox + self.outboxes[0]))
        if self.reach.ranks:
            self._make_room(0, 0, self.chunk_map.count)  # before others read it
        for (number, messages), incoming, outgoing in zip(self.steps, self.incoming, self.outgoing, strict=True):
            if number in self.reach.barriers:
                self._barrier(number)
            self._send_all(number, messages, _places(outgoing, outboxes))
            places = _places(incoming, inboxes)
            for index, m in enumerate(messages):
                if self._receives(m):
                    self._receive(number, m, places.get(index, m.dst_start))
            if number in self.reach.boxed:
                self._fetch(number, messages, places)
            else:
                self._exchange(number, messages)
            for index, place in places.items():
                self._take(number, messages[index], Place(HERE, place))
            self._divide_sums(number)
        self._copy_the_rest()
        return tuple(self.operations)

    # --- messages ---

    def _send_all(self, step: int, messages: list[_Message], places: dict[tuple[int, int], int]) -> None:
        """The messages that a step sends, from where they lie or from their copies in the outbox."""
        sent = [m for m in messages if self._sends(m)]
        for m in sent:
            self._make_room(step, m.src_start, m.count)
        first_of = {(m.src_start, m.count): m for m in reversed(sent)}
        for source, place in places.items():
            m = first_of[source]
            self._work(Kind.COPY, step, m, Place(HERE, place), [self._source(step, m)], m.row.dst)
        # Each begins with its neighbour: if all began with rank 0, its link would be full and the others idle.
        for m in sorted(sent, key=lambda m: (m.row.dst - self.rank) % self.schedule.size):
            copied = places.get((m.src_start, m.count))
            self._send(step, m, self._source(step, m).start if copied is None else copied)

    def _cut(self, m: _Message) -> Iterator[tuple[int, int]]:
        """(offset, count) of each segment, as its peer has them; what is no message is not cut, if anything is none."""
        if self.reach.inside(m.row.src, m.row.dst):
            return m.cut(m.count)
        return m.cut(self.segments[m.row.dst if m.row.src == self.rank else m.row.src])

    def _send(self, step: int, m: _Message, place: int) -> None:
        for segment, (offset, count) in enumerate(self._cut(m)):
            start = place + offset
            before = self.hazards[HERE].read(len(self.operations), start, start + count)
            self._add(Kind.SEND, step, start, count, before, peer=m.row.dst, row=m.row.dst_chunk, segment=segment)

    def _receive(self, step: int, m: _Message, place: int) -> None:
        for segment, (offset, count) in enumerate(self._cut(m)):
            start = place + offset
            before = self.hazards[HERE].write(len(self.operations), start, start + count)
            self._add(Kind.RECV, step, start, count, before, peer=m.row.src, row=m.row.dst_chunk, segment=segment)

    def _take(self, step: int, m: _Message, operand: Place) -> None:
        """Reduce or copy what lies at `operand` into its place."""
        target, operands = Place(HERE, m.dst_start), [operand]
        if m.row.reduce:
            self._make_room(step, m.dst_start, m.count)
            mine = self._mine(step, m)
            operands = [operand, mine] if m.row.src < m.row.dst else [mine, operand]
        self._work(Kind.REDUCE if m.row.reduce else Kind.COPY, step, m, target, operands, m.row.src)

    # --- memory of others ---

    def _source(self, step: int, m: _Message) -> Place:
        """Where a message is read."""
        if self.reach.ranks and m.row.src in self.reach.ranks:
            return self._read_at(step, m.row.src, m.row.src_chunk)
        return Place(HERE, m.src_start)

    def _mine(self, step: int, m: _Message) -> Place:
        """Where what a rank adds to is read; once it has added, in the result."""
        if self.hazards[HERE].is_written(m.dst_start, m.dst_start + m.count):
            return Place(HERE, m.dst_start)
        return self._read_at(step, self.rank, m.row.dst_chunk)

    def _read_at(self, step: int, rank: int, chunk: int) -> Place:
        """Where the chunks of a rank are read: in its input as long as nobody has written them, if there is one."""
        here = HERE if rank == self.rank else rank
        start = self.chunk_map.start
        if self.chunk_map.input_chunks and self.reach.ranks:
            written = self.reach.first_write[self.reach.ranks.index(rank), chunk]
            return Place(here, start(self.chunk_map.chunks + chunk) if written >= step else start(chunk))
        return Place(here, start(chunk))

    def _exchange(self, step: int, messages: list[_Message]) -> None:
        """Write what others get, and reduce what they have, in the order of the ranks."""
        sums: dict[tuple[int, int], list[_Message]] = {}
        for m in messages:
            if self._is_sent(m):
                continue
            if m.row.src == m.row.dst:
                self._take(step, m, self._source(step, m))
            elif not m.row.reduce and m.row.src == self.rank:
                self._work(Kind.COPY, step, m, Place(m.row.dst, m.dst_start), [self._source(step, m)], m.row.dst)
            elif m.row.reduce and m.row.dst == self.rank:
                sums.setdefault((m.dst_start, m.count), []).append(m)
        for group in sums.values():
            m = group[0]
            operands = sorted(
                [(self.rank, self._mine(step, m)), *((each.row.src, self._source(step, each)) for each in group)]
            )
            places = [place for _, place in operands]
            divisor = len(places) if self.at_once else 1
            self._work(Kind.REDUCE, step, m, Place(HERE, m.dst_start), places, m.row.src, divisor=divisor)

    def _fetch(self, step: int, messages: list[_Message], places: dict[int, int]) -> None:
        """Copy what others have aside, before anybody overwrites it."""
        for index, m in enumerate(messages):
            if m.row.dst == self.rank and not self._is_sent(m):
                self._work(Kind.COPY, step, m, Place(HERE, places[index]), [self._source(step, m)], m.row.src)
        self._barrier(step)

    def _barrier(self, step: int) -> None:
        """What comes before it is complete when it begins, and all that comes later waits for it."""
        since = range(self.barrier or 0, len(self.operations))
        self._add(Kind.BARRIER, step, 0, 0, set(since))
        self.barrier = len(self.operations) - 1

    def _copy_the_rest(self) -> None:
        """From an input of its own, what nobody has written in the result."""
        if not (self.reach.ranks and self.chunk_map.input_chunks):
            return
        written = self.reach.first_write[self.reach.ranks.index(self.rank)] != NEVER
        for chunk in (~written).nonzero()[0].tolist():
            start, stop = self.chunk_map.start(chunk), self.chunk_map.start(chunk + 1)
            if start < stop:
                m = _Message(Transfer(self.rank, self.rank, chunk, chunk, 1, False), start, start, stop - start)
                last = len(self.schedule.steps)
                self._work(Kind.COPY, last, m, Place(HERE, start), [self._source(last, m)], self.rank)

    # --- averages ---

    def _make_room(self, step: int, start: int, count: int) -> None:
        """Divide what this rank contributes there, unless that is done, or something else is there."""
        if self.room > 1:
            for begin, end in self.hazards[HERE].unwritten(start, start + count):
                self._divide(step, begin, end, self.room)

    def _sums(self) -> dict[int, NDArray[np.bool_]]:
        """After which steps which chunks hold a sum of this rank's that is complete and stays."""
        chunks = self.schedule.chunks
        last, adds = np.full(chunks, -1), np.zeros(chunks, bool)
        for number, messages in self.steps:
            for m in messages:
                if m.row.dst == self.rank:
                    written = slice(m.row.dst_chunk, m.row.dst_chunk + m.row.count)
                    last[written], adds[written] = number, m.row.reduce
        owner = self.schedule.contract.owner
        adds &= True if owner is None else np.asarray(owner) == self.rank
        return {number: adds & (last == number) for number in set(last[adds].tolist())}

    def _divide_sums(self, step: int) -> None:
        """Divide the sums that this step has completed by what is left of the number of ranks."""
        if step in self.sums:
            edges = np.flatnonzero(np.diff(self.sums[step], prepend=False, append=False))
            for run, behind in edges.reshape(-1, 2).tolist():
                start, stop = self.chunk_map.start(run), self.chunk_map.start(behind)
                self._divide(step, start, stop, self.schedule.size / self.room)

    def _divide(self, step: int, start: int, stop: int, divisor: float) -> None:
        """Divide what is there, in pieces: no segment of a message waits for more than its own."""
        segment = stop - start if self.reach.ranks else min(self.segments)
        for at in range(start, stop, segment or 1):
            count = min(segment, stop - at)
            before = self.hazards[HERE].write(len(self.operations), at, at + count)
            self._add(Kind.DIVIDE, step, at, count, before, divisor=divisor)

    # --- operations ---

    def _work(
        self,
        kind: Kind,
        step: int,
        m: _Message,
        target: Place,
        operands: Sequence[Place],
        peer: int,
        divisor: float = 1,
    ) -> None:
        """Put the elements at the operands, combined, into those at `target`."""
        for offset, count in self._cut(m):
            number = len(self.operations)
            before: set[int] = set()
            places = tuple(Place(rank, start + offset) for rank, start in operands)
            for rank, start in places:
                before |= self.hazards[rank].read(number, start, start + count)
            start = target.start + offset
            before |= self.hazards[target.rank].write(number, start, start + count)
            more = {"peer": peer, "operands": places, "owner": target.rank, "divisor": divisor}
            self._add(kind, step, start, count, before, **more)

    def _add(self, kind: Kind, step: int, start: int, count: int, before: set[int], **more: Any) -> None:
        if self.barrier is not None:
            before.add(self.barrier)
        after = tuple(sorted(before))
        self.operations.append(Operation(kind, step, start, start + count, after=after, **more))


def _two_boxes(wanted: Sequence[dict[Any, int]]) -> tuple[int, int]:
    """The sizes of two boxes that steps use in turn, so that one fills while the other is emptied."""
    needs = [sum(counts.values()) for counts in wanted if counts]
    return max(needs[::2], default=0), max(needs[1::2], default=0)


def _places(wanted: dict[T, int], boxes: Iterator[int]) -> dict[T, int]:
    """Where in the next box each count has its room; a step that wants none leaves the box to the next."""
    free = next(boxes) if wanted else 0
    places = {}
    for key, count in wanted.items():
        places[key], free = free, free + count
    return places


def segment_between_hosts(nbytes: int, eager: int | None) -> int:
    """Bytes of a segment of a buffer of `nbytes` in host memory, where messages up to `eager` are sent at once."""
    return min(SEGMENT, eager) if eager and nbytes <= LARGEST_AT_ONCE else SEGMENT


def lower(
    schedule: Schedule,
    rank: int,
    chunk_map: ChunkMap,
    segment: int | Sequence[int],
    staged: bool = False,
    *,
    average: bool = False,
    reachable: Reach = NOBODY_REACHED,
    reads_input: bool = False,
    at_once: bool = False,
) -> Program:
    """The program of `rank`.

    Args:
        schedule: a verified schedule.
        rank: whose part to take.
        chunk_map: where the chunks lie.
        segment: elements of a segment; messages are cut into segments of this size. One for each peer, if there are
            several, and what two ranks send each other must be cut alike by both.
        staged: whether every message goes through inbox and outbox: what is sent is copied out first, and what is
            received is copied, or reduced, from the inbox.
        average: whether sums are divided by the number of ranks. They are of floats then.
        reachable: the ranks that reach each other's memory, see `schedule.reach`; this one is among them, or there
            are none.
        reads_input: whether these read what each contributes from an input of its own, which is as long as the buffer
            and is left as it is. Where the schedule does not allow that, the program does not: see `Program`.
        at_once: whether a REDUCE may divide what it adds, which saves an average of ranks that all reach each other
            the room for partial sums.

    Raises: ValueError for a rank outside the schedule or a segment below 1.
    """
    if not 0 <= rank < schedule.size:
        raise ValueError(f"{schedule.name} is for ranks 0..{schedule.size - 1}; there is no rank {rank} in it.")
    segments = [segment] * schedule.size if isinstance(segment, int) else segment
    if min(segments) < 1:
        raise ValueError(f"a segment needs at least 1 element, not {min(segments)}.")
    divides = average and schedule.size > 1
    at_once = at_once and reachable.at_once and len(reachable.ranks) == schedule.size
    reads_input = reads_input and reachable.input_is_read and (at_once or not divides)
    if reads_input:
        chunk_map = replace(chunk_map, input_chunks=chunk_map.chunks, input_count=chunk_map.count)
    lowering = _Lowering(schedule, rank, chunk_map, segments, staged, reachable, divides, at_once)
    inbox, outbox = sum(lowering.inboxes), sum(lowering.outboxes)
    operations = lowering.run()
    return Program(
        schedule, rank, chunk_map, inbox, operations, outbox, staged, average, reachable.ranks, reads_input=reads_input
    )
