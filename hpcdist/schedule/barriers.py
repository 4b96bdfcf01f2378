"""The instructions with which ranks meet: a tree of flags within a node, and an all-reduce of check messages.

Both compare the ranks' stamps on the way. Their pattern never depends on the call, so they complete even if the ranks
make different calls.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hpcdist.schedule.hierarchy import groups_of
from hpcdist.schedule.ir import Rows, Schedule, Transfer
from hpcdist.schedule.unbound import INBOXES, MAILBOXES, NOWHERE, Action, Instruction, Neighborhood, Place, Region

_INBOXES = [Place(Region.MAILBOX, number) for number in range(INBOXES)]
_OUTBOXES = [Place(Region.MAILBOX, number) for number in range(INBOXES, MAILBOXES)]


def barrier_phases(node: Neighborhood) -> int:
    """Return the number of phases that a flag barrier takes."""
    return len(node.levels) + 1 + bool(node.levels)


def flag_barrier(node: Neighborhood, first: int = 1, step: int = 0) -> list[Instruction]:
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
        pattern: An all-reduce for `len(ranks)` ranks with one chunk, in which a rank receives at most three
            messages per step.
        ranks: The ranks that take part.
        rank: The rank to generate the instructions for.
        units: Length of the payload.
        first: The index of the first message. The barrier uses it and those that follow.
    """
    me = ranks.index(rank)
    instructions = []
    for step, rows in pattern.rows_of(me):
        received, sent = _in_and_out(rows, me, pattern.size)
        sends = [Instruction(Action.SEND_CHECK, step, units, NOWHERE, (NOWHERE,), peer=ranks[row.dst]) for row in sent]
        instructions += _exchange(step, units, [ranks[row.src] for row in received], sends, first)
        if units:
            for operands, target in _payload_sums(received):
                instructions.append(Instruction(Action.COMBINE, step, units, NOWHERE, operands, (target,)))
    return instructions


def scattering_barrier(scatter: Schedule, rank: int, factor: float) -> list[Instruction]:
    """Return a barrier of all ranks whose messages carry a scatter-reduce. Its sums go to the WORK region.

    `scatter` must have the messages of the communicator's pattern. `factor` scales each rank's contribution.
    """
    instructions = []
    own = Place(Region.SOURCE, 0, factor=factor)
    for step, rows in scatter.rows_of(rank):
        received, sent = _in_and_out(rows, rank, scatter.size)
        sends = []
        for row, outbox in zip(sent, _OUTBOXES[: len(sent)], strict=True):
            data = own._replace(unit=row.src_chunk)
            instructions.append(Instruction(Action.COMBINE, step, row.count, data, (data,), (outbox,)))
            sends.append(Instruction(Action.SEND_CHECK, step, row.count, data, (outbox,), peer=row.dst))
        instructions += _exchange(step, received[0].count, [row.src for row in received], sends)
        for row, inbox in zip(received, _INBOXES, strict=False):
            total = Place(Region.WORK, row.dst_chunk)
            operands = _by_rank(row, inbox, own._replace(unit=row.dst_chunk))
            instructions.append(Instruction(Action.COMBINE, step, row.count, total, operands, (total,)))
            own = total
    return instructions


def _in_and_out(rows: Rows, me: int, size: int) -> tuple[list[Transfer], list[Transfer]]:
    """Return a rank's incoming and outgoing transfers. The latter start with the next rank, to spread the load."""
    sent = sorted((row for row in rows if row.src == me), key=lambda row: (row.dst - me) % size)
    return [row for row in rows if row.dst == me], sent


def _exchange(
    step: int, units: int, senders: Sequence[int], sends: Sequence[Instruction], first: int = 0
) -> list[Instruction]:
    """Return the instructions that complete a step's check messages, and compare the stamps of the incoming ones."""
    inboxes = _INBOXES[: len(senders)]
    receives = [
        Instruction(Action.RECEIVE_CHECK, step, units, targets=(inbox,), peer=sender)
        for sender, inbox in zip(senders, inboxes, strict=True)
    ]
    messages = [message._replace(number=number) for number, message in enumerate([*receives, *sends], first)]
    waits = [Instruction(Action.WAIT, step, number=message.number) for message in messages]
    return [*messages, *waits, *(Instruction(Action.COMPARE, step, operands=(inbox,)) for inbox in inboxes)]


def _by_rank(row: Transfer, incoming: Place, own: Place) -> tuple[Place, Place]:
    return (incoming, own) if row.src < row.dst else (own, incoming)


def _payload_sums(received: Sequence[Transfer]) -> Iterator[tuple[tuple[Place, ...], Place]]:
    """Yield the operands and the target of each sum or copy that takes in a step's payloads; see `PairedRows`."""
    for index, row in enumerate(received):
        if row.paired:
            yield (_INBOXES[index - 1], _INBOXES[index]), _INBOXES[index - 1]
    for row, inbox in zip(received, _INBOXES, strict=False):
        if not row.paired:
            yield _by_rank(row, inbox, NOWHERE) if row.reduce else (inbox,), NOWHERE
