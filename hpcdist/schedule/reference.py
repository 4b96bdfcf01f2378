"""Apply a schedule to the arrays of all ranks in one process, as the reference for programs and for functions."""

from __future__ import annotations

from collections.abc import Sequence

from numpy.typing import NDArray

from hpcdist.schedule.ir import Schedule


def apply(schedule: Schedule, inputs: NDArray, starts: Sequence[int]) -> NDArray:
    """Return each rank's result, given `inputs` [rank, element], and the offset of each chunk and of the end."""
    state = inputs.copy()
    for step in schedule.steps:
        sums: list[tuple[NDArray, NDArray, bool]] = []  # all transfers read before any writes
        latest: dict[tuple[int, int], NDArray] = {}
        for row in step.rows():
            is_input, first = divmod(row.src_chunk, schedule.chunks)
            data = (inputs if is_input else state)[row.src, starts[first] : starts[first + row.count]].copy()
            if row.paired:
                latest[row.dst, row.dst_chunk] += data
                continue
            latest[row.dst, row.dst_chunk] = data
            sums.append((state[row.dst, starts[row.dst_chunk] : starts[row.dst_chunk + row.count]], data, row.reduce))
        for target, data, adds in sums:
            target[:] = target + data if adds else data
    return state
