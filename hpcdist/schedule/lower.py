"""Lowering: translate a schedule into one rank's program of segmented messages and their dependencies.

Dependencies are derived from the ranges that each operation reads and writes. Reducing one segment, receiving the next
and forwarding the previous one can therefore overlap, even across steps, without changing the result.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import accumulate, cycle
from typing import Any, TypeVar

import numpy as np

from hpcdist.schedule.averages import FirstUses, FusedScaling, completed_sums, prescale_for
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import NO_ROWS, Rows, Schedule, Transfer
from hpcdist.schedule.program import HERE, Location, Operation, OpKind, Program
from hpcdist.schedule.reach import NEVER, Reach

NO_DIRECT_ACCESS = Reach()

T = TypeVar("T")


@dataclass
class Hazards:
    """Tracks the last writer and the subsequent readers of each range of a rank's memory, to derive dependencies."""

    cuts: list[int] = field(default_factory=lambda: [0])
    writer: list[int | None] = field(default_factory=lambda: [None])
    readers: list[set[int]] = field(default_factory=lambda: [set()])

    def _parts(self, start: int, stop: int) -> range:
        """Return the indices of the tracked memory ranges that cover `start` to `stop`, splitting ranges as needed."""
        return range(self._cut(start), self._cut(stop))

    def _cut(self, at: int) -> int:
        index = bisect_left(self.cuts, at)
        if index == len(self.cuts) or self.cuts[index] != at:
            self.cuts.insert(index, at)
            self.writer.insert(index, self.writer[index - 1])
            self.readers.insert(index, set(self.readers[index - 1]))
        return index

    def read(self, operation: int, start: int, stop: int) -> set[int]:
        """Record that `operation` reads elements `start` to `stop - 1`; return the last operations that wrote them."""
        for part in self._parts(start, stop):
            self.readers[part].add(operation)
        return self.writers(start, stop)

    def writers(self, start: int, stop: int) -> set[int]:
        """Return the last operations that wrote the elements `start` to `stop - 1`."""
        return {writer for part in self._parts(start, stop) if (writer := self.writer[part]) is not None}

    def is_written(self, start: int, stop: int) -> bool:
        """Return whether any recorded operation has written any of the elements `start` to `stop - 1`."""
        return bool(self.writers(start, stop))

    def unwritten(self, start: int, stop: int) -> list[tuple[int, int]]:
        """Return the subranges of `start` to `stop` that no recorded operation has written, as (start, stop) pairs."""
        ranges: list[tuple[int, int]] = []
        for part in self._parts(start, stop):
            if self.writer[part] is None:
                begin = self.cuts[part]
                if ranges and ranges[-1][1] == begin:  # merge adjacent ranges
                    begin, _ = ranges.pop()
                ranges.append((begin, self.cuts[part + 1]))
        return ranges

    def write(self, operation: int, start: int, stop: int) -> set[int]:
        """Record that `operation` writes elements `start` to `stop - 1`, and return the operations it must wait for."""
        before: set[int] = set()
        for part in self._parts(start, stop):
            before |= self.readers[part]
            if (writer := self.writer[part]) is not None:
                before.add(writer)
            self.writer[part] = operation
            self.readers[part] = set()
        return before - {operation}


@dataclass(frozen=True, slots=True)
class _Message:
    """A transfer with its chunk indices converted to element offsets and an element count."""

    row: Transfer
    src_start: int
    dst_start: int
    count: int

    def cut(self, segment: int) -> Iterator[tuple[int, int]]:
        """Split the message into segments of at most `segment` elements, and yield (offset, count) for each."""
        for offset in range(0, self.count, segment):
            yield offset, min(segment, self.count - offset)


class _Lowering:
    """Translates a schedule, step by step, into the sends, receives and local operations of one rank."""

    def __init__(
        self,
        schedule: Schedule,
        rank: int,
        chunk_map: ChunkMap,
        segments: Sequence[int],
        staged: Sequence[bool],
        reach: Reach,
        average: bool,
        at_once: bool,
        steps: Sequence[int],
        piece: int,
        alignment: int,
        scaling: FusedScaling,
    ) -> None:
        self.schedule = schedule
        self.rank = rank
        self.chunk_map = chunk_map
        self.segments = segments
        self.staged = staged
        self.reach = reach
        self._piece = piece
        self._alignment = alignment
        self._smallest_segment = min(segments)
        self.steps = self._own_steps(steps)
        self.incoming = [self._incoming(number, messages) for number, messages in self.steps]
        self.unstaged: list[dict[int, int]] = [{} for _ in self.steps]
        if any(staged):
            self._separate_unstaged()
        self.device_inboxes = _double_buffer_sizes(self.unstaged)
        self.outgoing = [self._outgoing(messages) for _, messages in self.steps]
        self.inboxes = _double_buffer_sizes(self.incoming)
        self.outboxes = _double_buffer_sizes(self.outgoing)
        self.hazards: dict[int, Hazards] = defaultdict(Hazards)  # keyed by the rank that owns the memory
        self.operations: list[Operation] = []
        self.barrier: int | None = None  # index of the most recent barrier
        self.at_once = average and at_once
        self._prescale = prescale_for(schedule.size) if average and not at_once else 1
        needs_final_division = schedule.size % self._prescale != 0
        self.sums = completed_sums(schedule, rank) if needs_final_division else {}
        self._scaling = scaling if self._prescale > 1 else FusedScaling.SEPARATE
        self._scales_in_reach = bool(self._scaling) and reach.adds_inputs
        self._first_uses = cache(partial(FirstUses, schedule))  # by sender

    def _own_steps(self, numbers: Sequence[int]) -> list[tuple[int, list[_Message]]]:
        """Return (step number, messages) for the steps in which this rank has a transfer or a barrier."""
        rows_by_step = {}
        for number in numbers:
            rows = self.schedule.steps[number].rows_of(self.rank)
            if len(rows):
                rows_by_step[number] = rows
        own_numbers = sorted({*rows_by_step, *self.reach.barriers})
        return [(number, self._messages(rows_by_step.get(number, NO_ROWS))) for number in own_numbers]

    def _messages(self, rows: Rows) -> list[_Message]:
        """Convert the transfers of a step to messages, dropping empty ones."""
        start = self.chunk_map.start
        messages = []
        for row in rows:
            # With unequal counts, a sender knows the length of its input chunk, but not of the receiver's chunks.
            sends_input = self.chunk_map.input_starts and row.src == self.rank
            first_chunk = row.src_chunk if sends_input else row.dst_chunk
            if count := self.chunk_map.elements(first_chunk, row.count):
                messages.append(_Message(row, start(row.src_chunk), start(row.dst_chunk), count))
        return messages

    def _is_sent(self, message: _Message) -> bool:
        """Return whether a transfer needs a send and a receive, instead of a direct access to memory."""
        return message.row.src != message.row.dst and not self.reach.inside(message.row.src, message.row.dst)

    def _sends(self, message: _Message) -> bool:
        return message.row.src == self.rank and self._is_sent(message)

    def _receives(self, message: _Message) -> bool:
        return message.row.dst == self.rank and self._is_sent(message)

    def _incoming(self, number: int, messages: list[_Message]) -> dict[int, int]:
        """Return {message index: element count} for a step's messages that need the receive staging buffer (inbox).

        A message needs it if its sender is staged, if it is to be reduced, or if the same step also sends from its
        target range. In the last case, receiving in place would deadlock: both ranks would wait for their send first.
        """
        reads = sorted(
            (message.src_start, message.src_start + message.count)
            for message in messages
            if message.row.src == self.rank
        )
        furthest = [0, *accumulate((stop for _, stop in reads), max)]  # the highest end among the first i reads
        counts = {}
        for index, message in enumerate(messages):
            if number in self.reach.boxed and message.row.dst == self.rank:
                counts[index] = self._padded(message)
            elif self._receives(message):
                reads_before_stop = bisect_left(reads, (message.dst_start + message.count, 0))
                overlaps_a_read = message.dst_start < furthest[reads_before_stop]
                if self.staged[message.row.src] or message.row.reduce or overlaps_a_read:
                    counts[index] = self._padded(message)
        return counts

    def _padded(self, message: _Message) -> int:
        """Return the length of the smallest aligned range that holds the target of `message`."""
        count = message.dst_start % self._alignment + message.count
        return count + -count % self._alignment

    def _separate_unstaged(self) -> None:
        """Move the messages that need no staging from the inbox, which is in host memory, to the device inbox."""
        for (_, messages), incoming, unstaged in zip(self.steps, self.incoming, self.unstaged, strict=True):
            for index in list(incoming):
                if not self.staged[messages[index].row.src]:
                    unstaged[index] = incoming.pop(index)

    def _outgoing(self, messages: list[_Message]) -> dict[tuple[int, int], int]:
        """Return {(start, count): count} for the distinct ranges that a step copies to the send staging buffer.

        The result is empty unless messages are staged, as they are for device memory that MPI cannot read.
        """
        return {
            (message.src_start, message.count): message.count
            for message in messages
            if self.staged[message.row.dst] and self._sends(message)
        }

    def run(self) -> tuple[Operation, ...]:
        """Return all operations of the rank, in dependency order."""
        inbox = self.chunk_map.length
        outbox = inbox + sum(self.inboxes)
        device_inbox = outbox + sum(self.outboxes)
        inboxes = cycle((inbox, inbox + self.inboxes[0]))
        outboxes = cycle((outbox, outbox + self.outboxes[0]))
        device_inboxes = cycle((device_inbox, device_inbox + self.device_inboxes[0]))
        if self.reach.ranks:
            self._predivide(0, 0, self.chunk_map.count)  # before other ranks read the buffer
        steps = zip(self.steps, self.incoming, self.unstaged, self.outgoing, strict=True)
        for (number, messages), incoming, unstaged, outgoing in steps:
            if number in self.reach.barriers:
                self._barrier(number)
            self._send_all(number, messages, _lay_out(outgoing, outboxes))
            offsets = _lay_out(incoming, inboxes) | _lay_out(unstaged, device_inboxes)
            for index in offsets:
                offsets[index] += messages[index].dst_start % self._alignment
            for index, message in enumerate(messages):
                if self._receives(message):
                    self._add_message(OpKind.RECV, number, message, offsets.get(index, message.dst_start))
            if number in self.reach.boxed:
                self._fetch(number, messages, offsets)
            else:
                self._access_directly(number, messages)
            # In the order of the rows, because the order of a sum must not depend on the path.
            self._consume_all(number, [(messages[index], Location(HERE, at)) for index, at in sorted(offsets.items())])
            self._divide_sums(number)
        self._copy_unwritten_chunks()
        return tuple(self.operations)

    # --- messages ---

    def _send_all(self, step: int, messages: list[_Message], offsets: dict[tuple[int, int], int]) -> None:
        """Add the sends of a step. Ranges in `offsets` are first copied to that offset of the send staging buffer."""
        sent = [message for message in messages if self._sends(message)]
        first_staged: dict[tuple[int, int], _Message] = {}  # by range; one copy serves all messages from a range
        for message in sent:
            if not self._is_sent_unscaled(step, message):
                self._predivide(step, message.src_start, message.count)
            if self.staged[message.row.dst]:
                first_staged.setdefault((message.src_start, message.count), message)
        for source_range, offset in offsets.items():
            message = first_staged[source_range]
            self._copy_source(step, message, Location(HERE, offset), message.row.dst)
        # Start with the next rank: if all ranks sent to rank 0 first, its link would be the bottleneck.
        sent.sort(key=lambda message: (message.row.dst - self.rank) % self.schedule.size)
        for message in sent:
            if self.staged[message.row.dst]:
                start = offsets[message.src_start, message.count]
            else:
                start = self._source(step, message).start
            self._add_message(OpKind.SEND, step, message, start)

    def _cut(self, message: _Message) -> Iterator[tuple[int, int]]:
        """Yield (offset, count) for each segment of a message, or each piece of a transfer through shared memory."""
        row = message.row
        if self.reach.inside(row.src, row.dst):
            return message.cut(self._piece or message.count)
        peer = row.dst if row.src == self.rank else row.src
        return message.cut(self.segments[peer])

    def _add_message(self, kind: OpKind, step: int, message: _Message, message_start: int) -> None:
        """Add the segments of a send or a receive, which reads or writes this rank's memory from `message_start`."""
        row = message.row
        peer = row.dst if kind is OpKind.SEND else row.src
        access = self.hazards[HERE].read if kind is OpKind.SEND else self.hazards[HERE].write
        for segment, (offset, count) in enumerate(self._cut(message)):
            start = message_start + offset
            before = access(len(self.operations), start, start + count)
            element = message.dst_start + offset
            self._add(kind, step, start, count, before, peer=peer, row=row.dst_chunk, segment=segment, element=element)

    def _consume_all(self, step: int, received: list[tuple[_Message, Location]]) -> None:
        """Add the operations that move a step's messages from the inbox to their destinations; see `PairedRows`."""
        sums: list[list[tuple[_Message, Location]]] = []
        latest: dict[int, list[tuple[_Message, Location]]] = {}  # by destination
        for message, location in received:
            if not message.row.paired:
                latest[message.dst_start] = []
                sums.append(latest[message.dst_start])
            latest[message.dst_start].append((message, location))
        for terms in sums:
            first, total = terms[0]
            is_total_unscaled = len(terms) > 1 and self._is_sent_unscaled(step, first)
            for message, location in terms[1:]:
                pair = [(total, is_total_unscaled), (location, self._is_sent_unscaled(step, message))]
                operands, unscaled = zip(*(pair[::-1] if message.row.src < first.row.src else pair), strict=True)
                self._add_segments(OpKind.REDUCE, step, first, total, operands, first.row.src, unscaled=unscaled)
                is_total_unscaled = False
            self._consume(step, first, total, is_scaled=len(terms) > 1)

    def _consume(self, step: int, message: _Message, operand: Location, is_scaled: bool = False) -> None:
        """Add operations that reduce or copy the data at `operand` into the destination of `message`."""
        row = message.row
        target = Location(HERE, message.dst_start)
        if not row.reduce:
            self._add_segments(OpKind.COPY, step, message, target, [operand], row.src)
            return
        own_is_unscaled = self._is_unscaled(step, self.rank, message)
        if not own_is_unscaled:
            self._predivide(step, message.dst_start, message.count)
        is_unscaled = not is_scaled and self._is_sent_unscaled(step, message)
        terms = [(self._own_operand(step, message), own_is_unscaled), (operand, is_unscaled)]
        operands, unscaled = zip(*(terms[::-1] if row.src < row.dst else terms), strict=True)
        self._add_segments(OpKind.REDUCE, step, message, target, operands, row.src, unscaled=unscaled)

    # --- direct access to the memory of other ranks ---

    def _source(self, step: int, message: _Message) -> Location:
        """Return the location from which the data of `message` is read."""
        if self.reach.ranks and message.row.src in self.reach.ranks:
            return self._read_at(step, message.row.src, message.row.src_chunk)
        return Location(HERE, message.src_start)

    def _own_operand(self, step: int, message: _Message) -> Location:
        """Return where this rank's operand for reducing `message` is: its original data or an earlier partial sum."""
        if self.hazards[HERE].is_written(message.dst_start, message.dst_start + message.count):
            return Location(HERE, message.dst_start)
        return self._read_at(step, self.rank, message.row.dst_chunk)

    def _read_at(self, step: int, rank: int, chunk: int) -> Location:
        """Return where step `step` reads a chunk of `rank`.

        This is the result buffer, unless the rank has a separate input array and no earlier step has written the chunk.
        """
        owner = HERE if rank == self.rank else rank
        if self.chunk_map.input_chunks and self.reach.ranks:
            first_write = self.reach.first_write[self.reach.ranks.index(rank), chunk]
            if first_write >= step:
                chunk += self.chunk_map.chunks  # the input's chunks follow those of the result buffer
        return Location(owner, self.chunk_map.start(chunk))

    def _access_directly(self, step: int, messages: list[_Message]) -> None:
        """Add the transfers of a step that access a peer's memory directly instead of sending a message.

        The sender performs copies. The receiver performs reductions, combining the operands in rank order.
        """
        sums: dict[tuple[int, int], list[_Message]] = {}  # by target range
        for message in messages:
            if self._is_sent(message):
                continue
            row = message.row
            if row.src == row.dst:
                self._consume(step, message, self._source(step, message))
            elif not row.reduce and row.src == self.rank:
                self._copy_source(step, message, Location(row.dst, message.dst_start), row.dst)
            elif row.reduce and row.dst == self.rank:
                sums.setdefault((message.dst_start, message.count), []).append(message)
        for terms in sums.values():
            self._reduce_directly(step, terms)

    def _reduce_directly(self, step: int, terms: list[_Message]) -> None:
        """Add one reduction of this rank's operand and the sources of `terms`, which all have the same target range."""
        first = terms[0]
        with_ranks = [(self.rank, self._own_operand(step, first), self._is_unscaled(step, self.rank, first))]
        for message in terms:
            sender = message.row.src
            with_ranks.append((sender, self._source(step, message), self._is_unscaled(step, sender, message)))
        _, operands, unscaled = zip(*sorted(with_ranks), strict=True)
        divisor = len(operands) if self.at_once else 1
        target = Location(HERE, first.dst_start)
        self._add_segments(OpKind.REDUCE, step, first, target, operands, first.row.src, divisor, unscaled)

    def _fetch(self, step: int, messages: list[_Message], offsets: dict[int, int]) -> None:
        """Add copies from the peers' memory into the receive staging buffer, followed by a barrier.

        The barrier keeps each rank from overwriting data that another rank is still copying.
        """
        for index, message in enumerate(messages):
            if message.row.dst == self.rank and not self._is_sent(message):
                self._copy_source(step, message, Location(HERE, offsets[index]), message.row.src)
        self._barrier(step)

    def _barrier(self, step: int) -> None:
        """Add a barrier that depends on all earlier operations and that all later operations depend on."""
        first = 0 if self.barrier is None else self.barrier
        before = set(range(first, len(self.operations)))
        self._add(OpKind.BARRIER, step, 0, 0, before)
        self.barrier = len(self.operations) - 1

    def _copy_unwritten_chunks(self) -> None:
        """Add copies from the separate input array to the result buffer for the chunks that no step writes."""
        if not (self.reach.ranks and self.chunk_map.input_chunks):
            return
        after_last_step = len(self.schedule.steps)
        first_write = self.reach.first_write[self.reach.ranks.index(self.rank)]
        for chunk in np.flatnonzero(first_write == NEVER).tolist():
            start = self.chunk_map.start(chunk)
            stop = self.chunk_map.start(chunk + 1)
            if start < stop:
                row = Transfer(self.rank, self.rank, chunk, chunk, count=1, reduce=False)
                message = _Message(row, start, start, stop - start)
                self._copy_source(after_last_step, message, Location(HERE, start), self.rank)

    # --- averages ---

    def _is_sent_unscaled(self, step: int, message: _Message) -> bool:
        """Return whether the receiver scales `message`, as it adds it."""
        row = message.row
        return (
            self._scaling is FusedScaling.AT_RECEIVERS and row.reduce and self._first_uses(row.src).is_first(step, row)
        )

    def _is_unscaled(self, step: int, rank: int, message: _Message) -> bool:
        """Return whether the reduction of `message` must scale the operand that it reads in the memory of `rank`."""
        is_own = rank == self.rank
        if not self._scaling or (
            is_own and self.hazards[HERE].is_written(message.dst_start, message.dst_start + message.count)
        ):
            return False
        if not self.reach.ranks:
            return True
        chunk = message.row.dst_chunk if is_own else message.row.src_chunk
        return self._scales_in_reach and self.reach.first_write[self.reach.ranks.index(rank), chunk] >= step

    def _predivide(self, step: int, start: int, count: int) -> None:
        """Scale down a range of this rank's data before it is summed for an average, so the sum cannot overflow.

        Elements that have already been scaled or overwritten are skipped.
        """
        if self._prescale > 1 and not self._scales_in_reach:
            for begin, end in self.hazards[HERE].unwritten(start, start + count):
                self._divide(step, begin, end, self._prescale)

    def _divide_sums(self, step: int) -> None:
        """Turn the sums completed in `step` into averages, allowing for the scaling already applied to their terms."""
        if step not in self.sums:
            return
        # The chunk mask changes its value at both ends of each run of consecutive chunks.
        edges = np.flatnonzero(np.diff(self.sums[step], prepend=False, append=False))
        for first_chunk, stop_chunk in edges.reshape(-1, 2).tolist():
            start = self.chunk_map.start(first_chunk)
            stop = self.chunk_map.start(stop_chunk)
            divisor = self.schedule.size / self._prescale
            if self._scaling and (sums := self._last_sums(step, start, stop)):
                for number in sums:
                    self.operations[number] = replace(self.operations[number], divisor=divisor)
            else:
                self._divide(step, start, stop, divisor, self._piece)

    def _last_sums(self, step: int, start: int, stop: int) -> set[int]:
        """Return the reductions of `step` whose results make up exactly this range, or nothing."""
        writers = self.hazards[HERE].writers(start, stop)
        operations = sorted((self.operations[number] for number in writers), key=lambda operation: operation.start)
        are_sums = all(operation.kind is OpKind.REDUCE and operation.step == step for operation in operations)
        tile = [start, *(operation.stop for operation in operations)] == [
            *(operation.start for operation in operations),
            stop,
        ]
        return writers if are_sums and tile else set()

    def _divide(self, step: int, start: int, stop: int, divisor: float, piece: int = 0) -> None:
        """Add a division of a range, segment by segment, so that each send waits only for its own segment."""
        if start == stop:
            return
        if not self.reach.ranks:
            segment = self._smallest_segment
        elif piece:
            segment = piece
        else:
            segment = stop - start
        for offset in range(start, stop, segment):
            count = min(segment, stop - offset)
            before = self.hazards[HERE].write(len(self.operations), offset, offset + count)
            self._add(OpKind.DIVIDE, step, offset, count, before, divisor=divisor, element=offset)

    # --- operations ---

    def _copy_source(self, step: int, message: _Message, target: Location, peer: int) -> None:
        """Add the operations that copy the data of `message` from its source to `target`."""
        self._add_segments(OpKind.COPY, step, message, target, [self._source(step, message)], peer)

    def _add_segments(
        self,
        kind: OpKind,
        step: int,
        message: _Message,
        target: Location,
        operands: Sequence[Location],
        peer: int,
        divisor: float = 1,
        unscaled: Sequence[bool] = (),
    ) -> None:
        """Add one REDUCE or COPY operation per segment, reading `operands` and writing `target`."""
        factors = tuple(1 / self._prescale if is_input else 1.0 for is_input in unscaled) if any(unscaled) else ()
        for offset, count in self._cut(message):
            number = len(self.operations)
            before: set[int] = set()
            sources = tuple(Location(rank, start + offset) for rank, start in operands)
            for rank, start in sources:
                before |= self.hazards[rank].read(number, start, start + count)
            start = target.start + offset
            before |= self.hazards[target.rank].write(number, start, start + count)
            fields = {"operands": sources, "owner": target.rank, "element": message.dst_start + offset}
            self._add(kind, step, start, count, before, peer=peer, divisor=divisor, factors=factors, **fields)

    def _add(self, kind: OpKind, step: int, start: int, count: int, before: set[int], **fields: Any) -> None:
        """Append an operation that waits for the operations in `before`, and for the most recent barrier."""
        if self.barrier is not None:
            before.add(self.barrier)
        after = tuple(sorted(before))
        self.operations.append(Operation(kind, step, start, start + count, after=after, **fields))


def _double_buffer_sizes(counts_by_step: Sequence[dict[Any, int]]) -> tuple[int, int]:
    """Return the sizes of two staging buffers that steps use alternately, given each step's message sizes."""
    totals = [sum(counts.values()) for counts in counts_by_step if counts]
    return max(totals[::2], default=0), max(totals[1::2], default=0)


def _lay_out(counts: dict[T, int], buffer_starts: Iterator[int]) -> dict[T, int]:
    """Lay out one step's messages in the next staging buffer, and return the offset of each.

    `counts` maps each message to its element count. A step without messages does not advance `buffer_starts`.
    """
    if not counts:
        return {}
    offsets = accumulate(counts.values(), initial=next(buffer_starts))
    return dict(zip(counts, offsets, strict=False))


def lower(
    schedule: Schedule,
    rank: int,
    chunk_map: ChunkMap,
    segment: int | Sequence[int],
    staged: bool | Sequence[bool] = False,
    *,
    average: bool = False,
    reachable: Reach = NO_DIRECT_ACCESS,
    reads_input: bool = False,
    at_once: bool = False,
    steps: Sequence[int] | None = None,
    piece: int = 0,
    alignment: int = 1,
    scaling: FusedScaling = FusedScaling.SEPARATE,
) -> Program:
    """Translate a schedule into one rank's program: its sends, receives and local operations, with dependencies.

    Args:
        schedule: A verified schedule.
        rank: The rank to generate the program for.
        chunk_map: The element offsets of the chunks.
        segment: Segment size in elements, or one size per peer. Two ranks must use the same size for each other.
        staged: Whether messages pass through staging buffers, for all peers or for each. There is one for outgoing
            data (the outbox) and one for incoming data (the inbox).
        average: Whether to divide the sums by the number of ranks. Requires floating-point data.
        reachable: The ranks with direct access to each other's memory (see `schedule.reach`). Must include `rank` or be
            empty.
        reads_input: Whether those ranks read contributions from a separate, read-only input of the same length as the
            buffer. Ignored if the schedule does not allow it; check `Program.reads_input`.
        at_once: Whether a REDUCE operation may also divide its result. If all ranks access each other's memory, an
            average then needs no pre-division.
        steps: The steps to translate, in ascending order. Default: all.
        piece: The most elements of an operation on other ranks' memory, or 0 for no limit. With pieces, a message
            waits only for the data that it carries.
        alignment: A message's offsets in the inbox and in the buffer are equal modulo this number of elements.
        scaling: How an average divides.

    Returns:
        The program of `rank`.

    Raises:
        ValueError: If `rank` is not in the schedule or a segment size is less than 1.
    """
    if not 0 <= rank < schedule.size:
        raise ValueError(f"{schedule.name} is for ranks 0..{schedule.size - 1}; there is no rank {rank} in it.")
    segments = [segment] * schedule.size if isinstance(segment, int) else segment
    if min(segments) < 1:
        raise ValueError(f"a segment needs at least 1 element, not {min(segments)}.")
    divides = average and schedule.size > 1
    at_once = at_once and reachable.at_once and len(reachable.ranks) == schedule.size
    reads_input = (
        reads_input
        and reachable.input_is_read
        and (at_once or not divides or (bool(scaling) and reachable.adds_inputs))
    )
    if reads_input:
        chunk_map = replace(chunk_map, input_chunks=chunk_map.chunks, input_count=chunk_map.count)
    if steps is None:
        steps = range(len(schedule.steps))
    is_staged = staged if isinstance(staged, Sequence) else [staged] * schedule.size
    lowering = _Lowering(
        schedule, rank, chunk_map, segments, is_staged, reachable, divides, at_once, steps, piece, alignment, scaling
    )
    return Program(
        schedule,
        rank,
        chunk_map,
        inbox=sum(lowering.inboxes),
        operations=lowering.run(),
        outbox=sum(lowering.outboxes),
        staged=any(is_staged),
        average=average,
        reachable=reachable.ranks,
        reads_input=reads_input,
        device_inbox=sum(lowering.device_inboxes),
    )
