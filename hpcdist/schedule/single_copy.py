"""Lower a single step within a node to a stage in which the receivers read the senders' private memory.

The cells hold the addresses of the senders' inputs, and the receivers copy from there with a system call. A sender
returns only after its readers have finished. No rank's output may overlap an input that others read.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from hpcdist.schedule.barriers import flag_barrier
from hpcdist.schedule.ir import Rows, Schedule, Transfer
from hpcdist.schedule.lower import prescale_for
from hpcdist.schedule.unbound import (
    FLAG_AND_STAMP,
    LAST_PHASE,
    Action,
    Instruction,
    Node,
    Place,
    Region,
    Stage,
    UnboundProgram,
    copies,
)

ADDRESS_NBYTES = 8
PIECE = 1 << 17  # bytes of each operand that are read and then reduced, while they are in the L2 cache


def lower_single_copy(
    schedule: Schedule, node: Node, count: int, itemsize: int, average: bool
) -> UnboundProgram | None:
    """Return this rank's program for a schedule of one step on one node, or None if it is not of that kind.

    Each transfer must move one chunk. Either none reduces, or every chunk that is reduced is a complete sum.
    """
    me, chunks = node.me, schedule.chunks
    if (len(schedule.steps), len(node.ranks)) != (1, schedule.size):
        return None
    if FLAG_AND_STAMP + chunks * ADDRESS_NBYTES > node.bank_nbytes:
        return None
    rows = schedule.steps[0].rows_of(me)
    outgoing, incoming = rows.select((rows.src == me) & (rows.dst != me)), rows.select(rows.dst == me)
    largest = max(1, -(-count // chunks))
    capacity = min(largest, max(1, PIECE // itemsize)) if incoming.reduce.any() else largest
    stage = Stage((), chunks, 1, -(-largest // capacity), capacity, uses_banks=True)
    instructions = [
        Instruction(
            Action.OFFER, 0, 0, operands=(_first(stage, Region.SOURCE, chunk),), targets=(Place(Region.BANK, chunk),)
        )
        for chunk in sorted({*(outgoing.src_chunk % chunks).tolist()})
    ]
    instructions += [*flag_barrier(node), Instruction(Action.VERDICT)]
    copied = sorted(incoming.select(~incoming.reduce), key=lambda row: (row.src - me) % schedule.size)
    instructions += [
        _fetch(stage, row, 0, _first(stage, Region.TARGET, row.dst_chunk)) for row in copied if row.src != me
    ]
    instructions += _sums(stage, incoming.select(incoming.reduce), me, schedule.size if average else 1)
    instructions.append(Instruction(Action.SIGNAL, number=LAST_PHASE))
    for row in (row for row in copied if row.src == me):
        source, target = (
            _first(stage, Region.SOURCE, row.src_chunk % chunks),
            _first(stage, Region.TARGET, row.dst_chunk),
        )
        instructions.append(Instruction(Action.COMBINE, 0, stage.per_chunk, target, (source,), (target,)))
    kept = schedule.delivered_to(me)
    kept[incoming.dst_chunk] = False
    instructions += copies(0, np.repeat(kept, stage.per_chunk), Region.SOURCE, Region.TARGET)
    instructions += [
        Instruction(Action.AWAIT, peer=peer, number=LAST_PHASE) for peer in sorted({*outgoing.dst.tolist()})
    ]
    inbox = int(incoming.reduce.sum()) * capacity
    return UnboundProgram(schedule, (stage._replace(instructions=tuple(instructions)),), inbox=inbox)


def _first(stage: Stage, region: Region, chunk: int) -> Place:
    return Place(region, chunk * stage.per_chunk)


def _fetch(stage: Stage, row: Transfer, index: int, target: Place) -> Instruction:
    """Return the instruction that reads unit `index` of a transfer."""
    extent = Place(Region.TARGET, row.dst_chunk * stage.per_chunk + index)
    return Instruction(
        Action.FETCH, 0, 1, extent, (Place(Region.BANK, row.src_chunk % stage.chunks, row.src),), (target,)
    )


def _sums(stage: Stage, rows: Rows, me: int, terms: int) -> Iterator[Instruction]:
    """Yield the reductions of this rank, unit by unit. Each is divided by `terms`."""
    factor = 1 / prescale_for(terms)
    for chunk in sorted({*rows.dst_chunk.tolist()}):
        senders = [*rows.select(rows.dst_chunk == chunk)]
        places = {row.src: Place(Region.INBOX, number, factor=factor) for number, row in enumerate(senders)}
        for index in range(stage.per_chunk):
            target = Place(Region.TARGET, chunk * stage.per_chunk + index)
            places[me] = Place(Region.SOURCE, target.unit, factor=factor)
            yield from (_fetch(stage, row, index, places[row.src]) for row in senders)
            operands = tuple(place for _, place in sorted(places.items()))
            yield Instruction(Action.COMBINE, 0, 1, target, operands, (target,), divisor=terms * factor)
