"""The instructions with which ranks meet: a tree of flags within a node, and an all-reduce of check messages.

Both compare the ranks' stamps on the way. Their pattern never depends on the call, so they complete even if the ranks
make different calls.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hpcdist.schedule.hierarchy import groups_of
from hpcdist.schedule.ir import Schedule, Transfer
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
        pattern: An all-reduce for `len(ranks)` ranks with one chunk, in which a rank receives at most `CHECK_INBOXES`
            messages per step.
        ranks: The ranks that take part.
        rank: The rank to generate the instructions for.
        units: Length of the payload.
        first: The index of the first message. The barrier uses it and those that follow.
    """
    me = ranks.index(rank)
    instructions = []
    for step, rows in pattern.rows_of(me):
        received = [row for row in rows if row.dst == me]
        inboxes = [Place(Region.RECEIVED, inbox) for inbox in range(len(received))]
        messages = [
            Instruction(Action.RECEIVE_CHECK, step, units, targets=(inbox,), peer=ranks[row.src])
            for row, inbox in zip(received, inboxes, strict=True)
        ]
        # Start with the next rank, so that the first messages of a group go to different ranks.
        receivers = sorted((row.dst for row in rows if row.src == me), key=lambda peer: (peer - me) % pattern.size)
        messages += [Instruction(Action.SEND_CHECK, step, units, peer=ranks[peer]) for peer in receivers]
        instructions += [message._replace(number=number) for number, message in enumerate(messages, first)]
        instructions += [Instruction(Action.WAIT, step, number=first + number) for number in range(len(messages))]
        instructions += [Instruction(Action.COMPARE, step, operands=(inbox,)) for inbox in inboxes]
        if units:
            for operands, target in _payload_sums(received, inboxes):
                instructions.append(Instruction(Action.COMBINE, step, units, NOWHERE, operands, (target,)))
    return instructions


def _payload_sums(received: Sequence[Transfer], inboxes: Sequence[Place]) -> Iterator[tuple[tuple[Place, ...], Place]]:
    """Yield the operands and the target of each sum or copy that takes in a step's payloads. Lower ranks come first."""
    for index, row in enumerate(received):
        if row.paired:
            yield (inboxes[index - 1], inboxes[index]), inboxes[index - 1]
    for row, inbox in zip(received, inboxes, strict=True):
        if not row.reduce:
            yield (inbox,), NOWHERE
        elif not row.paired:
            yield (inbox, NOWHERE) if row.src < row.dst else (NOWHERE, inbox), NOWHERE
