"""Describe the operations of programs as events of a timeline."""

from __future__ import annotations

from hpcdist.graph.lower import GraphProgram
from hpcdist.schedule.program import Operation, OpKind, Program
from hpcdist.timeline.chrome import ADDS, COMPUTES, RECEIVES, SENDS, Event
from hpcdist.transport.keyed import MessageKey

LANE = {OpKind.COMPUTE: COMPUTES, OpKind.SEND: SENDS, OpKind.RECV: RECEIVES}


def event_of(
    program: Program | GraphProgram, op: Operation, start: float = 0.0, end: float = 0.0, epoch: int = 0, run: int = 1
) -> Event:
    """Return a named timeline event for `op`, one send, receive or local operation of a rank's program."""
    where = program.nodes[op.node] if isinstance(program, GraphProgram) else program.name
    sender = op.peer if op.kind is OpKind.RECV else program.rank
    name = f"{where}, step {op.step}: "
    if op.task:
        name = where
    elif op.kind in (OpKind.SEND, OpKind.RECV):
        name += f"{sender} to {op.peer if op.kind is OpKind.SEND else program.rank}"
    else:
        name += op.kind.value
    return Event(program.rank, name, LANE.get(op.kind, ADDS), MessageKey(epoch, run, *op.key, sender), start, end)
