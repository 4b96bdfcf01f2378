"""Barrier placement for ranks that access each other's memory directly instead of sending messages.

The receiver performs a reducing transfer by reading the sender's memory. The sender performs an overwriting transfer by
writing the receiver's memory. A barrier is needed whenever a rank accesses data that another rank has written, or
overwrites data that another rank has read, since the last barrier. The analysis assumes that every rank writes its
whole buffer just before and just after the collective.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from hpcdist.schedule.ir import Ints, Rows, Schedule, each_chunk

NO_RANK = -1
NEVER = np.iinfo(np.int64).max


@dataclass(frozen=True)
class Reach:
    """The synchronization that a schedule needs among a group of ranks with direct access to each other's memory.

    Attributes:
        ranks: The ranks of the group, in ascending order.
        barriers: The steps that are preceded by a barrier. The index `len(steps)` means a barrier after the last step.
        boxed: The steps that overwrite data which they also read. Their data is copied to a staging buffer first, and
            to its destination after a barrier.
        first_write: The first step that writes each chunk, indexed by [position in `ranks`, chunk]. NEVER if none does.
        input_is_read: Whether every transferred range is either entirely unmodified or entirely written by earlier
            steps. If so, contributions can be read from a separate input array.
        at_once: Whether every sum combines the contributions of all ranks in one step, without partial sums.
        adds_inputs: Whether, beyond `input_is_read`, only direct reductions read the contributions.
    """

    ranks: tuple[int, ...] = ()
    barriers: frozenset[int] = frozenset()
    boxed: frozenset[int] = frozenset()
    first_write: Ints = field(default_factory=lambda: np.empty((0, 0), np.int64))
    input_is_read: bool = False
    at_once: bool = False
    adds_inputs: bool = False

    def inside(self, src: int, dst: int) -> bool:
        """Return whether both ranks are in the group, so that a transfer between them needs no message."""
        return src in self.ranks and dst in self.ranks


def reach(schedule: Schedule, ranks: Sequence[int], meet_first: bool = False) -> Reach:
    """Find where `schedule` needs barriers if `ranks` access each other's memory instead of sending messages.

    With `meet_first`, the first barrier precedes all steps, so that it does not separate messages from later accesses.

    Raises:
        ValueError: If the schedule has a separate input, as all-to-all does.
    """
    if schedule.input_chunks:
        raise ValueError(f"{schedule.name} has a separate input buffer, which direct memory access does not support.")
    return _Analysis(schedule, sorted(ranks)).run(meet_first)


class _Analysis:
    """Finds where ranks that access each other's memory need barriers.

    It scans the steps and tracks which ranks have accessed each cell (one chunk of one rank) since the last barrier.
    """

    def __init__(self, schedule: Schedule, ranks: list[int]) -> None:
        self.schedule = schedule
        self.ranks = ranks
        self.index = np.full(schedule.size, NO_RANK)  # position of each rank in `ranks`
        self.index[ranks] = np.arange(len(ranks))
        self.owner = np.repeat(np.arange(len(ranks)), schedule.chunks)  # owner of each cell
        self.writer = self.owner.copy()
        self.lowest_reader = np.full_like(self.owner, NEVER)
        self.highest_reader = np.full_like(self.owner, NO_RANK)
        self.first_write = np.full_like(self.owner, NEVER)
        self.input_is_read = True
        self.at_once = True
        self.adds_inputs = True
        self.barriers: set[int] = set()
        self.boxed: set[int] = set()

    def run(self, meet_first: bool) -> Reach:
        """Scan all steps of the schedule, and return where the ranks need barriers, including after the last step."""
        if meet_first and len(self.ranks) > 1:
            self.barriers.add(0)
            self._forget_accesses()
        for number, step in enumerate(self.schedule.steps):
            rows = Rows.concatenate([step.rows_of(rank) for rank in self.ranks])
            if len(rows):
                self._step(number, rows)
        all_cells = np.arange(len(self.owner))
        if self._is_accessed_by_others(all_cells, self.owner):  # each rank may overwrite its buffer afterwards
            self.barriers.add(len(self.schedule.steps))
        first_write = self.first_write.reshape(len(self.ranks), -1)
        return Reach(
            tuple(self.ranks),
            frozenset(self.barriers),
            frozenset(self.boxed),
            first_write,
            self.input_is_read,
            self.at_once,
            self.adds_inputs and self.input_is_read,
        )

    def _step(self, number: int, rows: Rows) -> None:
        """Record the accesses of a step, after a barrier if they conflict with earlier ones."""
        src = self.index[rows.src]
        dst = self.index[rows.dst]
        inside = (src != NO_RANK) & (dst != NO_RANK)
        source_rows, source_cells = self._cells(src, rows.src_chunk, rows.count)
        target_rows, target_cells = self._cells(dst, rows.dst_chunk, rows.count)
        is_reduced = rows.reduce[target_rows]
        reduced_rows = target_rows[is_reduced]
        reduced_cells = target_cells[is_reduced]
        self._check_input_reads(number, source_rows, source_cells)
        self._check_input_reads(number, reduced_rows, reduced_cells)

        is_boxed = bool(inside.any() and np.isin(source_cells, target_cells).any())
        if is_reduced.any():
            self.at_once &= not is_boxed and self._are_complete_sums(reduced_cells, rows.src[reduced_rows])

        is_direct_sum = inside & rows.reduce & (src != dst) & (not is_boxed)
        for reading, cells in ((source_rows, source_cells), (reduced_rows, reduced_cells)):
            self.adds_inputs &= bool(is_direct_sum[reading[self.first_write[cells] == NEVER]].all())

        # Outside the group a transfer is a message, for which each side accesses only its own memory.
        is_pulled = inside & (rows.reduce | is_boxed)
        is_pushed = inside & ~is_pulled
        reader = np.where(is_pulled, dst, src)[source_rows]
        writer = np.where(is_pushed, src, dst)[target_rows]
        needs_barrier = self._is_written_by_others(source_cells, reader)
        if not needs_barrier and not is_boxed:  # a boxed step has its own barrier before its writes
            needs_barrier = self._is_accessed_by_others(target_cells, writer)
        if needs_barrier:
            self.barriers.add(number)
            self._forget_accesses()

        if is_boxed:
            self.boxed.add(number)
            self._forget_accesses()
        else:
            np.minimum.at(self.lowest_reader, source_cells, reader)
            np.maximum.at(self.highest_reader, source_cells, reader)
        self.writer[target_cells] = writer
        self.first_write[target_cells] = np.minimum(self.first_write[target_cells], number)

    def _cells(self, index: Ints, first: Ints, count: Ints) -> tuple[Ints, Ints]:
        """List the chunks that transfers access on one side, sender or receiver, skipping ranks without direct access.

        Returns two arrays: the transfer index and the flat (rank, chunk) index of each accessed chunk.
        """
        row_index, offset = each_chunk(count)
        in_group = index[row_index] != NO_RANK
        cells = index[row_index] * self.schedule.chunks + first[row_index] + offset
        return row_index[in_group], cells[in_group]

    def _are_complete_sums(self, sums: Ints, src: Ints) -> bool:
        """Return whether each reduction target in `sums` receives data from all other ranks in this one step.

        `sums[i]` is a flat (rank, chunk) index, and `src[i]` is a rank that sends to it.
        """
        size = self.schedule.size
        pairs, _ = np.unique(sums * size + src, return_counts=True)  # without counts, it imports the large numpy.ma
        _, senders = np.unique(pairs // size, return_counts=True)
        return bool((senders == size - 1).all())

    def _check_input_reads(self, number: int, rows: Ints, cells: Ints) -> None:
        """Rule out reading from a separate input array if a transfer mixes original and already written chunks."""
        is_written = self.first_write[cells] < number
        written_chunks = np.bincount(rows, weights=is_written)
        read_chunks = np.bincount(rows)
        is_unmixed = (written_chunks == 0) | (written_chunks == read_chunks)
        self.input_is_read &= bool(is_unmixed.all())

    def _is_written_by_others(self, cells: Ints, ranks: Ints) -> bool:
        """Return whether any `cells[i]` has been written since the last barrier by a rank other than `ranks[i]`."""
        writer = self.writer[cells]
        return bool(((writer != NO_RANK) & (writer != ranks)).any())

    def _is_accessed_by_others(self, cells: Ints, ranks: Ints) -> bool:
        """Like `_is_written_by_others`, but reads count too."""
        if self._is_written_by_others(cells, ranks):
            return True
        is_read_by_others = (self.lowest_reader[cells] < ranks) | (self.highest_reader[cells] > ranks)
        return bool(is_read_by_others.any())

    def _forget_accesses(self) -> None:
        """Clear the recorded readers and writers after a barrier."""
        self.writer[:] = NO_RANK
        self.lowest_reader[:] = NEVER
        self.highest_reader[:] = NO_RANK
