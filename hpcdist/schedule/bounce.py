"""Lower the transfers within a node to a stage that passes the data through shared memory.

A rank *publishes* each value that others read in a cell of its bank, and signals a phase. The readers await that phase
and copy or reduce straight from the cell. Every value gets a cell of its own, with one exception: a sum takes the cell
of an operand that has no other reader. Those cache lines then change their owner once instead of twice.

Each rank derives the cells of all its neighbors from the same transfers, so the ranks agree without communicating.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.barriers import barrier_phases, flag_barrier
from hpcdist.schedule.ir import Ints, Rows, each_chunk
from hpcdist.schedule.unbound import (
    BANK_HEADER,
    CACHE_LINE,
    LAST_PHASE,
    Action,
    DataLocation,
    Instruction,
    Neighborhood,
    Place,
    Region,
    Stage,
)

Mask = NDArray[np.bool_]
SHORTEST_CELL = 256  # bytes; messages are faster than many rounds with shorter cells


@dataclass(frozen=True)
class Transfers:
    """Consecutive steps of a schedule, as far as they concern one node. Ranks are numbered as neighbors.

    Attributes:
        steps: The rows of each step, by its number.
        chunks: The schedule's number of chunks.
        input_chunks: Its number of chunks in a separate input.
        needed: The chunks that this rank needs after the last of these steps.
        factor: For an average, the factor of each contribution.
        is_first: Whether no earlier step has changed any rank's data.
        sums: For an average, the chunks whose sum this rank completes, by step.
        divisor: The number by which those sums are divided.
    """

    steps: Mapping[int, Rows]
    chunks: int
    input_chunks: int
    needed: Mask
    factor: float = 1.0
    is_first: bool = True
    sums: Mapping[int, Mask] = field(default_factory=dict)
    divisor: float = 1.0


class _Moves(NamedTuple):
    """The transfers of one step, with one entry per chunk."""

    src: Ints
    dst: Ints
    src_chunk: Ints
    dst_chunk: Ints
    reduce: Mask

    @classmethod
    def of(cls, rows: Rows, merged: int) -> _Moves:
        row, offset = each_chunk(rows.count // merged)
        chunks = (column[row] // merged + offset for column in (rows.src_chunk, rows.dst_chunk))
        return cls(rows.src[row], rows.dst[row], next(chunks), next(chunks), rows.reduce[row])


class _Cells(NamedTuple):
    """The locations of published values: the bank's owner, the cell, and the phase that announces it."""

    owner: Ints
    cell: Ints
    phase: Ints


def bounce_stage(
    transfers: Transfers, node: Neighborhood, contents: DataLocation, count: int, itemsize: int, on_mismatch: Action
) -> Stage | None:
    """Return this rank's stage for `transfers`, and update `contents`. Return None if messages must carry them.

    Args:
        transfers: The steps.
        node: The neighbors.
        contents: Where this rank's data is.
        count: The stage must serve arrays whose chunks are no larger than those of this many elements.
        itemsize: Bytes per element.
        on_mismatch: LEAVE or VERDICT, which follows the stage's barrier.
    """
    if any(((rows.src == rows.dst) & (rows.src_chunk < transfers.chunks)).any() for rows in transfers.steps.values()):
        return None  # a rank's transfer to itself would read what the step overwrites
    lowering = _Lowering(transfers, node, contents)
    instructions = lowering.run(on_mismatch)
    chunks, cells = transfers.chunks // lowering.merged, int(lowering.used.max())
    largest = max(1, -(-count // transfers.chunks)) * lowering.merged
    space = (node.bank_nbytes - BANK_HEADER) // max(1, cells)
    capacity = min(largest, (space if space < CACHE_LINE else space - space % CACHE_LINE) // itemsize)
    if capacity < largest and (not capacity or space < SHORTEST_CELL):
        return None
    contents.written.reshape(chunks, -1)[lowering.chunks[lowering.written]] = True
    return Stage(tuple(instructions), chunks, lowering.merged, 1, capacity, cells, uses_banks=True)


class _Lowering:
    """Follows the steps for all neighbors at once, and writes the instructions of one.

    Attributes:
        merged: The number of the schedule's chunks that always move together.
        chunks: The merged chunks that the steps move. All tables here have a column for each of these only.
        written: `DataLocation.written`, for those chunks.
        used: The number of cells in each neighbor's bank.
    """

    def __init__(self, transfers: Transfers, node: Neighborhood, contents: DataLocation) -> None:
        self._transfers, self._node, self._region, size = transfers, node, contents.region, len(node.ranks)
        rows = Rows.concatenate([*transfers.steps.values()])
        self.merged = int(
            np.gcd.reduce(np.concatenate([[transfers.chunks], rows.src_chunk, rows.dst_chunk, rows.count]))
        )
        moves = {number: _Moves.of(rows, self.merged) for number, rows in transfers.steps.items()}
        is_moved = np.zeros((transfers.chunks + transfers.input_chunks) // self.merged, bool)
        for move in moves.values():
            is_moved[move.src_chunk] = is_moved[move.dst_chunk] = True
        self.chunks, column = np.flatnonzero(is_moved), is_moved.cumsum() - 1
        self._moves = {
            number: move._replace(src_chunk=column[move.src_chunk], dst_chunk=column[move.dst_chunk])
            for number, move in moves.items()
        }
        self.written, self.used = ~self._any(~contents.written, inputs=True), np.zeros(size, np.int64)
        self._is_partly_written, self._shape = self._any(contents.written), (size, len(self.chunks))
        self._cells = _Cells(*np.zeros((3, *self._shape), np.int64))
        self._reads = np.zeros(self._shape, np.int64)  # of each value, by other ranks
        self._touches = np.zeros((size, size), bool)  # [owner of a bank, rank that accesses it]
        # By phase and rank, a bit for each rank whose signal of this round precedes it.
        self._heard = {1: np.packbits(np.eye(size, dtype=bool), axis=1)}
        self._awaited: dict[int, int] = {}

    def _any(self, mask: Mask, inputs: bool = False) -> Mask:
        """Return whether `mask` is true for a part of each column. The chunks of a separate input get `inputs`."""
        whole = np.append(mask, np.full(self._transfers.input_chunks, inputs))
        return np.asarray(whole.reshape(-1, self.merged).any(axis=1))[self.chunks]

    def _matrix(self, ranks: Ints, chunks: Ints) -> Mask:
        matrix = np.zeros(self._shape, bool)
        matrix[ranks, chunks] = True
        return matrix

    def run(self, on_mismatch: Action) -> list[Instruction]:
        """Return the instructions of one round."""
        first_step, me = next(iter(self._moves)), self._node.me
        initial, later = self._liveness()
        self._allocate(initial, 1)
        body = [*self._publish(first_step, initial[me]), *flag_barrier(self._node, step=first_step)]
        body.append(Instruction(on_mismatch, first_step))
        for phase, (number, moves) in enumerate(self._moves.items(), 1 + barrier_phases(self._node)):
            body += self._step(number, moves, phase, *later[number])
        # A rank that this one hears from in every round has finished the round before, so it needs no guard.
        unsure = self._touches & (np.unpackbits(self._heard[max(self._heard)], axis=1, count=len(self.used)) == 0)
        guards = (
            Instruction(Action.AWAIT_BANK, first_step, peer=peer, number=LAST_PHASE) for peer in _true(unsure[me])
        )
        end = [Instruction(Action.SIGNAL, max(self._moves), number=LAST_PHASE)] * bool(unsure[:, me].any())
        return [*guards, *body, *end]

    def _liveness(self) -> tuple[Mask, dict[int, tuple[Mask, Mask]]]:
        """Return the initial values that are sent, and for each step the values that are sent or kept after it."""
        sent, later, me = np.zeros(self._shape, bool), {}, self._node.me
        kept = self._any(self._transfers.needed)
        for number, moves in reversed(self._moves.items()):
            later[number] = sent, kept
            remote, mine = moves.src != moves.dst, moves.dst == me
            sent = sent & ~self._matrix(moves.dst, moves.dst_chunk)
            sent[moves.src[remote], moves.src_chunk[remote]] = True
            kept = kept.copy()
            kept[moves.dst_chunk[mine]] = moves.reduce[mine]
        return sent, later

    def _allocate(self, values: Mask, phase: int) -> None:
        """Give each of `values` a new cell in the bank of its rank."""
        self._cells.owner[values], self._cells.phase[values] = values.nonzero()[0], phase
        self._cells.cell[values] = (self.used[:, None] + values.cumsum(axis=1) - 1)[values]
        self.used += values.sum(axis=1)

    def _own(self, chunk: int) -> Place:
        """Return where this rank's current value of a chunk is."""
        unit = int(self.chunks[chunk])
        if self.written[chunk]:
            return Place(self._region, unit)
        if self._is_partly_written[chunk]:
            raise ValueError("chunks that move together through shared memory must have the same history")
        return Place(Region.SOURCE, unit % (self._transfers.chunks // self.merged), factor=self._transfers.factor)

    def _cell(self, chunk: int) -> Place:
        """Return the cell of this rank's current value of a chunk."""
        me = self._node.me
        return Place(Region.BANK, int(self._cells.cell[me, chunk]), int(self._cells.owner[me, chunk]))

    def _publish(self, step: int, chunks: Mask) -> list[Instruction]:
        """Copy initial values into their cells. In the first stage the readers scale them, so that they round once."""
        places = [(self._own(chunk), self._cell(chunk)) for chunk in _true(chunks)]
        if self._transfers.is_first:
            places = [(own._replace(factor=1.0), cell) for own, cell in places]
        return _joined([Instruction(Action.COMBINE, step, 1, own, (own,), (cell,)) for own, cell in places])

    def _step(self, number: int, moves: _Moves, phase: int, sent: Mask, kept: Mask) -> Iterator[Instruction]:
        """Yield the instructions of a step. `sent` and `kept` are the values that later steps need."""
        me, remote, source = self._node.me, moves.src != moves.dst, (moves.src, moves.src_chunk)
        read = _Cells(*(column[source] for column in self._cells))
        produced = self._matrix(moves.dst, moves.dst_chunk)
        self._note_readers(moves, read, remote, phase)
        is_last_read = (self._reads[source] == 1) & (produced | ~sent)[source]
        reused = remote & moves.reduce & is_last_read & sent[moves.dst, moves.dst_chunk]
        if self._node.levels:  # another cache would have to fetch the cell back before its owner can fill it again
            cache = np.array(self._node.levels[0])
            reused &= cache[read.owner] == cache[moves.dst]
        sums = moves.dst[reused], moves.dst_chunk[reused]
        self._allocate(produced & sent & ~self._matrix(*sums), phase)
        self._cells.owner[sums], self._cells.cell[sums] = read.owner[reused], read.cell[reused]
        self._cells.phase[sums], self._reads[produced] = phase, 0
        for awaited, work in self._receive(number, moves, read, sent[me], kept):
            for peer, goal in awaited.items():
                if goal > self._awaited.get(peer, 0):
                    self._awaited[peer] = goal
                    yield Instruction(Action.AWAIT, number, peer=peer, number=goal)
            yield from work
        self.written |= produced[me]
        if (produced[me] & sent[me]).any():
            yield Instruction(Action.SIGNAL, number, number=phase)

    def _note_readers(self, moves: _Moves, read: _Cells, remote: Mask, phase: int) -> None:
        np.add.at(self._reads, (moves.src[remote], moves.src_chunk[remote]), 1)
        self._touches[read.owner[remote], moves.dst[remote]] = True
        heard = self._heard[max(self._heard)].copy()
        for earlier in {*read.phase[remote].tolist()}:
            awaits, chosen = np.zeros_like(self._touches), remote & (read.phase == earlier)
            awaits[moves.dst[chosen], moves.src[chosen]] = True
            readers, senders = awaits.nonzero()
            np.bitwise_or.at(heard, readers, self._heard[earlier][senders])
        self._heard[phase] = heard

    def _receive(
        self, number: int, moves: _Moves, read: _Cells, sent: Mask, kept: Mask
    ) -> Iterator[tuple[dict[int, int], list[Instruction]]]:
        """Yield this rank's work in a step, in groups that each come with the phases to await first, by neighbor."""
        me, transfers = self._node.me, self._transfers
        raw_factor = transfers.factor if transfers.is_first else 1.0
        operands: dict[int, dict[int, tuple[Place, int]]] = {}  # by chunk and sender, each with its phase
        columns = (column[moves.dst == me].tolist() for column in (*moves, *read))
        for src, _, src_chunk, chunk, reduces, owner, index, phase in zip(*columns, strict=True):
            cell = Place(Region.BANK, index, owner, raw_factor if phase == 1 else 1.0)
            senders = operands.setdefault(chunk, {me: (self._own(chunk), 0)} if reduces else {})
            senders[src] = (self._own(src_chunk), 0) if src == me else (cell, phase)
        sums = self._any(transfers.sums[number]) if number in transfers.sums else np.zeros_like(kept)
        groups: dict[tuple[tuple[int, int], ...], list[Instruction]] = {}
        for chunk, senders in sorted(operands.items()):
            places = tuple(place for _, (place, _) in sorted(senders.items()))
            unit = int(self.chunks[chunk])
            targets = (Place(self._region, unit),) * bool(kept[chunk]) + (self._cell(chunk),) * bool(sent[chunk])
            divisor = transfers.divisor if sums[chunk] else 1.0
            work = Instruction(Action.COMBINE, number, 1, Place(Region.TARGET, unit), places, targets, divisor=divisor)
            awaited = tuple(sorted((src, phase) for src, (_, phase) in senders.items()))
            groups.setdefault(awaited, []).extend([work] * bool(targets))
        for awaited in sorted(groups, key=lambda pairs: (pairs[0][0] - me) % len(self._node.ranks)):
            yield dict(awaited), _joined(groups[awaited])  # the ranks start with different senders


def _true(mask: Mask) -> list[int]:
    return np.flatnonzero(mask).tolist()


def _joined(instructions: Sequence[Instruction]) -> list[Instruction]:
    """Merge instructions of one unit each that do the same on consecutive units."""
    joined: list[Instruction] = []
    for instruction in instructions:
        if joined and _following(joined[-1]) == instruction:
            joined[-1] = joined[-1]._replace(units=joined[-1].units + 1)
        else:
            joined.append(instruction)
    return joined


def _following(last: Instruction) -> Instruction:
    extent, *places = (
        Place(at.region, at.unit + last.units, *at[2:]) for at in (last.extent, *last.operands, *last.targets)
    )
    count = len(last.operands)
    return last._replace(units=1, extent=extent, operands=tuple(places[:count]), targets=tuple(places[count:]))
