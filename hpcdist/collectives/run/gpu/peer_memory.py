"""Find the operations of a program that one kernel can do, by accessing the memory of the node's other GPUs."""

from __future__ import annotations

from collections.abc import Sequence

from hpcdist.schedule.program import HERE, Location, Operation, OpKind, Program

# For watchdog reports: the state of a rank that has reached the first barrier, or a later one.
READY, WRITTEN = "its input ready", "its part written"

# NVLink is full with 0.6 to 0.9 MB in flight: 300 to 450 GB/s times 2 us. A block has 4 KiB in flight for each peer.
BLOCKS_TIMES_PEERS = 512  # 2 MiB
MOST_BLOCKS = 256  # without a switch, one peer has a third of the links


def blocks_to_fill_links(peers: int) -> int:
    """Return the grid with which a kernel keeps the links to `peers` GPUs busy. A larger one displaces other work."""
    return min(MOST_BLOCKS, BLOCKS_TIMES_PEERS // peers)


def fused_sums(program: Program) -> dict[int, int]:
    """Return, by the index of a receive, the reduction that may read its data in the sender's memory.

    The sender then waits for that reduction. So it must not wait for a send of the same step, whose receiver may be
    waiting in the same way, as in recursive doubling.
    """
    operations = program.operations
    follows_send: set[int] = set()
    sums = {}
    for number, operation in enumerate(operations):
        in_step = [earlier for earlier in operation.after if operations[earlier].step == operation.step]
        if operation.kind is OpKind.SEND or follows_send.intersection(in_step):
            follows_send.add(number)
        elif operation.kind is OpKind.REDUCE and operation.start < program.inbox_start:  # not in place of a message
            for earlier in in_step:
                if operations[earlier].kind is OpKind.RECV and operations[earlier].start >= program.inbox_start:
                    sums[earlier] = number
    return sums


def fusion_groups(operations: Sequence[Operation]) -> list[list[int]]:
    """Group the indices of the operations that one kernel can do.

    These are a step's copies of one range to several peers, together with a reduction in peer memory that produces the
    range just before.
    """
    groups: list[list[int]] = []
    copies: dict[tuple[int, Location, int], list[int]] = {}  # by step, source and count
    for number, operation in enumerate(operations):
        if operation.kind is not OpKind.COPY or operation.owner == HERE:
            groups.append([number])
            continue
        key = operation.step, operation.operands[0], operation.count
        if key not in copies:
            if not _reduces_source(operations[number - 1], operation):  # otherwise it joins the reduction's group
                groups.append([])
            copies[key] = groups[-1]
        copies[key].append(number)
    return groups


def _reduces_source(reduction: Operation, copy: Operation) -> bool:
    """Return whether `reduction` reads peer memory and writes exactly the range that `copy` reads."""
    is_same_range = copy.operands == (Location(HERE, reduction.start),) and copy.count == reduction.count
    return reduction.kind is OpKind.REDUCE and reduction.accesses_peers and is_same_range
