"""Lower a single step within a node to a stage in which the receivers read the senders' private memory.

The cells hold the addresses of the senders' inputs, and the receivers copy from there with a system call. A sender
returns only after its readers have finished. No rank's output may overlap an input that others read.
"""

from __future__ import annotations

from hpcdist.schedule.barriers import flag_barrier
from hpcdist.schedule.ir import Schedule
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


def lower_single_copy(schedule: Schedule, node: Node) -> UnboundProgram | None:
    """Return this rank's program, or None unless the schedule only copies single chunks, in one step on one node."""
    me, chunks = node.me, schedule.chunks
    if (len(schedule.steps), len(node.ranks)) != (1, schedule.size) or "reduce" in schedule.contract.kind:
        return None
    if FLAG_AND_STAMP + chunks * ADDRESS_NBYTES > node.bank_nbytes:
        return None
    rows = schedule.steps[0].rows_of(me)
    outgoing, incoming = rows.select((rows.src == me) & (rows.dst != me)), rows.select(rows.dst == me)
    instructions = [
        Instruction(Action.OFFER, operands=(Place(Region.SOURCE, chunk),), targets=(Place(Region.BANK, chunk),))
        for chunk in sorted({*(outgoing.src_chunk % chunks).tolist()})
    ]
    instructions += [*flag_barrier(node), Instruction(Action.VERDICT)]
    own = []
    for row in sorted(incoming, key=lambda row: (row.src - me) % schedule.size):
        chunk, target = row.src_chunk % chunks, Place(Region.TARGET, row.dst_chunk)
        if row.src == me:
            own.append(Instruction(Action.COMBINE, 0, 1, target, (Place(Region.SOURCE, chunk),), (target,)))
        else:
            instructions.append(
                Instruction(Action.FETCH, 0, 1, target, (Place(Region.BANK, chunk, row.src),), (target,))
            )
    kept = schedule.delivered_to(me)
    kept[incoming.dst_chunk] = False
    instructions += [
        Instruction(Action.SIGNAL, number=LAST_PHASE),
        *own,
        *copies(0, kept, Region.SOURCE, Region.TARGET),
    ]
    instructions += [
        Instruction(Action.AWAIT, peer=peer, number=LAST_PHASE) for peer in sorted({*outgoing.dst.tolist()})
    ]
    return UnboundProgram(schedule, (Stage(tuple(instructions), chunks, uses_banks=True),))
