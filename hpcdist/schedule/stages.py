"""Assemble the unbound program of one rank from stages: messages, shared memory, and the check of the call."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

import numpy as np

from hpcdist.schedule.averages import FusedScaling, completed_sums, prescale_for
from hpcdist.schedule.barriers import barrier_phases, flag_barrier, message_barrier, scattering_barrier
from hpcdist.schedule.bounce import Transfers, bounce_stage
from hpcdist.schedule.hierarchy import groups_of
from hpcdist.schedule.ir import Rows, Schedule
from hpcdist.schedule.lower import lower
from hpcdist.schedule.message_stage import Units, message_stage, with_work_in_inbox
from hpcdist.schedule.reach import Reach
from hpcdist.schedule.segments import segments_per_round
from hpcdist.schedule.unbound import (
    FLAG_AND_STAMP,
    LAST_PHASE,
    NOWHERE,
    Action,
    DataLocation,
    Instruction,
    Neighborhood,
    Place,
    Region,
    Stage,
    UnboundProgram,
    copies,
)

ADDRESS_NBYTES = 8


class Sizes(NamedTuple):
    """The sizes that a program is lowered for.

    Attributes:
        length: The program must serve arrays whose chunks are no larger than those of this many elements.
        itemsize: Bytes per element.
        segments: Maximum message size in elements for each peer. The smallest must be the same on all ranks.
        per_round: The most segments of a chunk in one round, or 0 for the default.
    """

    length: int
    itemsize: int
    segments: Sequence[int]
    per_round: int = 0

    def units(self, schedule: Schedule) -> Units:
        """Return the units in which the messages of `schedule` are lowered."""
        most = self.per_round or segments_per_round(schedule.chunks, min(self.segments) * self.itemsize)
        return Units.of(schedule, self.length, self.segments, most)


def lower_unbound(
    schedule: Schedule,
    rank: int,
    sizes: Sizes,
    average: bool = False,
    node: Neighborhood | None = None,
    single_copy: bool = False,
) -> UnboundProgram:
    """Translate a schedule into the unbound program of `rank`.

    Args:
        schedule: A verified schedule.
        rank: The rank to generate the program for.
        sizes: The sizes to serve.
        average: Whether to divide the sums by the number of ranks.
        node: If given, the steps that are declared local use shared memory. On a single node, all steps do.
        single_copy: Whether a direct schedule on one node reads the neighbors' inputs; see `_single_copy`.
    """
    average = average and schedule.size > 1
    if node and single_copy and (direct := _single_copy(schedule, node)):
        return direct
    delivered, stages, inbox = schedule.delivered_to(rank), list[Stage](), 0
    contents = DataLocation(np.zeros(schedule.chunks, bool), _written_region(schedule, rank, average))
    scaling = FusedScaling.IN_SUMS if any(step.is_local for step in schedule.steps) else FusedScaling.AT_RECEIVERS
    for steps, local in _phases(schedule, node):
        stage = None
        if local and node:
            if schedule.contract.kind == "allgather" and contents.written.any():  # own chunks join the received ones
                own = schedule.supplied_by(rank) & ~contents.written
                stages.append(Stage(tuple(copies(steps[0], own, Region.SOURCE, contents.region)), schedule.chunks))
                contents.written |= own
            transfers = _transfers(schedule, rank, local, steps, average)
            stage = bounce_stage(transfers, node, contents, sizes.length, sizes.itemsize, Action.VERDICT)
        if stage is None:
            units = sizes.units(schedule)
            program = lower(
                schedule, rank, units.chunk_map, units.segments, average=average, steps=steps, scaling=scaling
            )
            stage, used = message_stage(program, units, contents), program.inbox
            if units.repeats and contents.region is Region.WORK and len(steps) == len(schedule.steps):
                stage = with_work_in_inbox(stage, used, delivered & contents.written)
                contents.region = Region.TARGET
                used += units.chunk_map.count
            inbox = max(inbox, used * units.capacity)
        stages.append(stage)
    last = len(schedule.steps)
    rest = [*copies(last, delivered & ~contents.written, Region.SOURCE, Region.TARGET)]
    if contents.region is Region.WORK:
        rest += copies(last, delivered & contents.written, Region.WORK, Region.TARGET)
    stages.append(Stage(tuple(rest), schedule.chunks))
    # The first stage stays even if it is empty: `with_check` needs to see the same kind on all neighbors.
    stages = [stage for number, stage in enumerate(stages) if stage.instructions or (node and not number)]
    places = (place for stage in stages for instruction in stage.instructions for place in instruction.targets)
    work = sizes.length if any(place.region is Region.WORK for place in places) else 0
    return UnboundProgram(schedule, tuple(stages), work, inbox)


def _written_region(schedule: Schedule, rank: int, average: bool) -> Region:
    """Return the region for intermediate results: the output if it has space for all of them, and otherwise WORK."""
    delivered = schedule.delivered_to(rank)
    if delivered.all():
        return Region.TARGET
    for _, rows in schedule.rows_of(rank):
        for row in rows:
            # A message is prepared in that region if it is scaled, or may be put together from input and results.
            is_prepared = row.src == rank and (average or row.count > 1)
            if row.dst == rank or is_prepared:
                first = row.dst_chunk if row.dst == rank else row.src_chunk
                if not delivered[first : first + row.count].all():
                    return Region.WORK
    return Region.TARGET


def _phases(schedule: Schedule, node: Neighborhood | None) -> Iterator[tuple[list[int], dict[int, Rows]]]:
    """Yield each run of local steps with the node's transfers between neighbors, and each other run with none."""
    is_alone = node is not None and len(node.ranks) == schedule.size
    is_local = [node is not None and (is_alone or step.is_local) for step in schedule.steps]
    for has_transfers, run in groupby(range(len(is_local)), is_local.__getitem__):
        numbers, local = [*run], {}
        for number in numbers if has_transfers else ():
            assert node
            if len(rows := schedule.steps[number].make(None if is_alone else node.ranks[0])):
                src, dst = np.searchsorted(node.ranks, (rows.src, rows.dst))
                local[number] = replace(rows, src=src, dst=dst)
        if local or not has_transfers:
            yield numbers, local


def _transfers(schedule: Schedule, rank: int, steps: dict[int, Rows], phase: Sequence[int], average: bool) -> Transfers:
    is_last = phase[-1] == len(schedule.steps) - 1
    needed = schedule.delivered_to(rank) if is_last else np.ones(schedule.chunks, bool)
    transfers = Transfers(steps, schedule.chunks, schedule.input_chunks, needed, is_first=not phase[0])
    if not average:
        return transfers
    prescale = prescale_for(schedule.size)
    return replace(
        transfers, factor=1 / prescale, sums=completed_sums(schedule, rank), divisor=schedule.size / prescale
    )


def lower_zero_copy(
    schedule: Schedule,
    rank: int,
    sizes: Sizes,
    reach: Reach,
    barrier: Neighborhood | Schedule,
    average: bool = False,
    reads_input: bool = False,
) -> UnboundProgram:
    """Translate an all-reduce into a program in which the ranks of `reach` access each other's arrays directly.

    Args:
        schedule: A verified schedule.
        rank: The rank to generate the program for.
        sizes: The sizes to serve.
        reach: The neighbors, and where they need barriers.
        barrier: The node for barriers with flags, or the pattern for barriers with messages; see `message_barrier`.
        average: Whether to divide the sums by the number of ranks.
        reads_input: Whether the neighbors have separate inputs that they can read too.
    """

    def instructions(earlier: int, step: int, message: int) -> list[Instruction]:
        if isinstance(barrier, Neighborhood):
            return flag_barrier(barrier, 1 + earlier * barrier_phases(barrier), step)
        return [
            instruction._replace(step=step)
            for instruction in message_barrier(barrier, reach.ranks, rank, first=message)
        ]

    if len(reach.ranks) == schedule.size:  # without messages, rounds would only add barriers
        sizes = sizes._replace(per_round=max(1, sizes.length))
    units, everything = sizes.units(schedule), np.ones(schedule.chunks, bool)
    chunks = units.chunk_map, units.segments
    program = lower(
        schedule,
        rank,
        *chunks,
        reachable=reach,
        average=average,
        reads_input=reads_input,
        at_once=True,
        scaling=FusedScaling.IN_SUMS,
    )
    stages = [message_stage(program, units, DataLocation(everything, Region.TARGET), instructions)]
    if not program.reads_input:
        stages.insert(0, Stage(tuple(copies(0, everything, Region.SOURCE, Region.TARGET)), schedule.chunks))
    return UnboundProgram(schedule, tuple(stages), inbox=program.inbox * units.capacity)


# --- the check that all ranks make the same call ---


class CheckPattern(NamedTuple):
    """The way in which the ranks of a communicator compare their calls: within each node, and between the nodes.

    Attributes:
        node: The ranks that share memory with this one, or None if there are none.
        leaders: The ranks that send check messages: the first of each node.
        between: Their all-reduce; see `message_barrier`.
    """

    node: Neighborhood | None
    leaders: Sequence[int]
    between: Schedule


def with_check(program: UnboundProgram, pattern: CheckPattern, rank: int) -> UnboundProgram:
    """Return `program` preceded by the check that all ranks make the same call. No output is written before it."""
    stages = [*_check_between_nodes(pattern, rank, 0)]
    if pattern.node and not (program.stages and program.stages[0].uses_banks):
        stages.append(_barrier_stage(pattern.node, Action.VERDICT))
    return program._replace(stages=(*stages, *program.stages))


def riding_with_check(
    payload: Schedule, pattern: CheckPattern, rank: int, sizes: Sizes, average: bool = False
) -> UnboundProgram:
    """Build the program of a small collective whose data is sent with the check between nodes.

    The whole array is all-reduced, with zeros in the chunks that a rank does not supply, and each rank then copies out
    its result. `payload` is any schedule of the collective; only its contract and chunks are used.
    """
    prescale, units, node = prescale_for(payload.size) if average else 1, payload.chunks, pattern.node
    supplied = payload.supplied_by(rank)
    load = [Instruction(Action.ZERO, 0, units, targets=(NOWHERE,))] * (not supplied.all())
    load += copies(0, supplied, Region.SOURCE, Region.CHECK, factor=1 / prescale)
    stages = [Stage(tuple(load), units), *_check_between_nodes(pattern, rank, units)]
    if node:
        up = [_to_leaders(groups) for groups in groups_of(node.levels, len(node.ranks))]
        stages[1] = _payload_stage(up, node, units, sizes, Action.LEAVE)
        stages.append(_payload_stage([rows.mirrored() for rows in reversed(up)], node, units, sizes, Action.VERDICT))
    divisor = payload.size / prescale if average else 1.0
    unload = copies(len(pattern.between.steps), payload.delivered_to(rank), Region.CHECK, Region.TARGET)
    stages.append(Stage(tuple(instruction._replace(divisor=divisor) for instruction in unload), units))
    return UnboundProgram(pattern.between, tuple(stages))


def scattering_with_check(schedule: Schedule, rank: int, sizes: Sizes, average: bool = False) -> UnboundProgram:
    """Build the program of an all-reduce whose scatter-reduce is sent with the check. No output is written before that.

    The first half of `schedule` has the messages of the check's pattern.
    """
    half = len(schedule.steps) // 2
    prescale = prescale_for(schedule.size) if average else 1
    divisor = schedule.size / prescale if average else 1.0
    check = scattering_barrier(replace(schedule, steps=schedule.steps[:half]), rank, 1 / prescale)
    own = np.arange(schedule.chunks) == check[-1].extent.unit
    unload = (instruction._replace(divisor=divisor) for instruction in copies(half, own, Region.WORK, Region.TARGET))
    scatter = Stage((*check, Instruction(Action.VERDICT), *unload), schedule.chunks)
    units = sizes.units(schedule)
    program = lower(schedule, rank, units.chunk_map, units.segments, steps=range(half, 2 * half))
    gather = message_stage(program, units, DataLocation(own, Region.TARGET))
    return UnboundProgram(schedule, (scatter, gather), work=sizes.length)


def _barrier_stage(node: Neighborhood, *then: Action) -> Stage:
    return Stage((*flag_barrier(node), *map(Instruction, then)), uses_banks=True)


def _check_between_nodes(pattern: CheckPattern, rank: int, units: int) -> Iterator[Stage]:
    """Yield the stages after which each node's leader knows the verdict. Its node's next barrier spreads that."""
    if pattern.node and len(pattern.leaders) == 1:
        return
    if pattern.node:
        yield _barrier_stage(pattern.node)
    if rank in pattern.leaders:
        instructions = message_barrier(pattern.between, pattern.leaders, rank, units)
        yield Stage((*instructions, *[Instruction(Action.VERDICT)] * (not pattern.node)), max(1, units))


def _to_leaders(groups: Sequence[Sequence[int]]) -> Rows:
    pairs = [(member, group[0]) for group in groups for member in group[1:]]
    return Rows.of([src for src, _ in pairs], [dst for _, dst in pairs], 0, reduce=True)


def _payload_stage(steps: Sequence[Rows], node: Neighborhood, chunks: int, sizes: Sizes, on_mismatch: Action) -> Stage:
    """Return a stage that moves the whole CHECK region between neighbors."""
    everything = np.ones(chunks, bool)
    whole = {number: replace(rows, count=rows.count * chunks) for number, rows in enumerate(steps) if len(rows)}
    transfers, contents = Transfers(whole, chunks, 0, everything), DataLocation(everything.copy(), Region.CHECK)
    stage = bounce_stage(transfers, node, contents, sizes.length, sizes.itemsize, on_mismatch)
    if stage is None:
        raise ValueError(f"banks of {node.bank_nbytes} bytes are too small for elements of {sizes.itemsize} bytes")
    return stage


def _single_copy(schedule: Schedule, node: Neighborhood) -> UnboundProgram | None:
    """Return this rank's program, or None unless the schedule only copies single chunks, in one step on one node.

    The cells hold the addresses of the senders' inputs, and the receivers copy from there with a system call. A sender
    returns only after its readers have finished. No rank's output may overlap an input that others read.
    """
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
