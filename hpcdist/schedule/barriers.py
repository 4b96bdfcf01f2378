"""The instructions with which ranks meet: a tree of flags within a node, and an all-reduce of check messages.

Both compare the ranks' stamps on the way. Their pattern never depends on the call, so they complete even if the ranks
make different calls.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcdist.schedule.hierarchy import groups_of
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.unbound import NOWHERE, Action, Instruction, Node, Place, Region


def barrier_phases(node: Node) -> int:
    """Return the number of phases that a flag barrier takes."""
    return len(node.levels) + 1 + bool(node.levels)


def flag_barrier(node: Node, first: int = 1, step: int = 0) -> list[Instruction]:
    """Return a barrier of all neighbors that starts at the phase `first`.

    Each leader gathers its group and reports to the next level. The top leaders meet each other and release the rest.
    """
    me, release = node.me, first + barrier_phases(node) - 1
    instructions, leads = [Instruction(Action.SIGNAL, step, number=first)], False
    for level, groups in enumerate(groups_of(node.levels, len(node.ranks))):
        group, is_top = next(group for group in groups if me in group), level == len(node.levels)
        if me != group[0] and not is_top:
            instructions.append(Instruction(Action.MEET, step, peer=group[0], number=release))
            break
        instructions += [
            Instruction(Action.MEET, step, peer=peer, number=first + level) for peer in group if peer != me
        ]
        if not is_top:
            instructions.append(Instruction(Action.SIGNAL, step, number=first + level + 1))
            leads = leads or len(group) > 1
    return instructions + [Instruction(Action.SIGNAL, step, number=release)] * leads


def message_barrier(
    pattern: Schedule, ranks: Sequence[int], rank: int, units: int = 0, first: int = 0
) -> list[Instruction]:
    """Return a barrier of `ranks` that all-reduces their stamps, and the first `units` units of the CHECK region.

    Args:
        pattern: An all-reduce for `len(ranks)` ranks with one chunk, in which a rank receives once per step at most.
        ranks: The ranks that take part.
        rank: The rank to generate the instructions for.
        units: Length of the payload.
        first: The index of the first message. The barrier uses it and the next.
    """
    me, instructions = ranks.index(rank), []
    for step, rows in pattern.rows_of(me):
        received = [row for row in rows if row.dst == me]
        messages = [(Action.RECEIVE_CHECK, row.src) for row in received]
        messages += [(Action.SEND_CHECK, row.dst) for row in rows if row.src == me]
        for number, (action, peer) in enumerate(messages, first):
            instructions.append(Instruction(action, step, units, peer=ranks[peer], number=number))
        instructions += [Instruction(Action.WAIT, step, number=first + number) for number in range(len(messages))]
        for row in received:
            incoming = Place(Region.RECEIVED, 0)
            operands = ((incoming, NOWHERE) if row.src < me else (NOWHERE, incoming)) if row.reduce else (incoming,)
            instructions.append(Instruction(Action.COMPARE, step))
            instructions += [Instruction(Action.COMBINE, step, units, NOWHERE, operands, (NOWHERE,))] * bool(units)
    return instructions
