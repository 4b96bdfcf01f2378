"""Build the programs of collectives on host arrays. Blocking calls and plans get theirs from the same functions.

The result depends only on the call's arguments and on what the ranks have agreed on. So a rank builds a program
without communicating, and ranks that make the same call build matching programs.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from hpcdist.algorithms import for_collective
from hpcdist.algorithms.table import ON_RAILS, parse
from hpcdist.collectives.arguments import ValidCall
from hpcdist.collectives.call_info import is_shared
from hpcdist.collectives.decision import Decision
from hpcdist.collectives.executor.averaged import AccumulatorFormat, Conversions, accumulator_format, host_conversions
from hpcdist.collectives.executor.host.arguments import Elements
from hpcdist.collectives.executor.host.banks import Banks
from hpcdist.collectives.signature import REDUCING, schedule_of
from hpcdist.collectives.tuning.reproducible import MOST_PIPELINED
from hpcdist.device.paths import HOST
from hpcdist.kernels.reduce import LOGICAL
from hpcdist.schedule.algebra import pipelined
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.stages import Sizes, lower_unbound
from hpcdist.schedule.unbound import UnboundProgram
from hpcdist.transport.members import Members

SINGLE_COPY = 1 << 14  # bytes per chunk, above which a system call costs less than a second copy
BLOCK_PIECES = 4
PIPELINED_PER_RANK = 1 << 18  # bytes, from which the pieces are worth their messages
FEW_READERS = 4  # ranks, up to which all may read the same chunk from its owner's array


def identity_of(*arguments: object) -> int:
    """Return a 63-bit hash of the arguments' text, which is equal on all ranks for equal arguments."""
    return xxh3_64_intdigest(repr(arguments).encode()) >> 1


class Format(NamedTuple):
    """The format of a call's data while it is communicated, and the conversion to it, if one is needed."""

    elements: Elements
    accumulator: AccumulatorFormat | None

    @classmethod
    def of(cls, collective: str, dtype: np.dtype, op: str, at_once: bool, size: int) -> Format:
        """Return the format for arrays of `dtype` on `size` ranks; see `accumulator_format` for `at_once`."""
        if collective not in REDUCING:
            return cls(Elements.moved(dtype.itemsize), None)
        if op in LOGICAL and dtype.kind in "iu" and size > 1:  # the engine's first reduction turns them into 0 or 1
            return cls(Elements(dtype.itemsize, dtype, op), None)
        accumulator = accumulator_format(dtype, op, at_once)
        elements = Elements(accumulator.each * accumulator.dtype.itemsize, accumulator.dtype, accumulator.op)
        is_same_format = accumulator.each == 1 and accumulator.dtype == dtype
        if is_same_format or dtype.kind == "c":  # a complex number is two floats already
            return cls(elements, None)
        return cls(elements, accumulator)


def conversions_for(call: ValidCall, accumulator: NDArray, size: int) -> Conversions:
    """Return the functions that fill `accumulator` from the input of `call`, and that deliver this rank's result."""
    assert call.source is not None
    fill, _ = host_conversions(accumulator, call.source, call.source, size)
    target = call.target
    if target is None:
        return fill, lambda: None
    per_element = accumulator.size // max(1, call.count)
    start = per_element * call.target_first
    result = accumulator[start : start + per_element * target.size]
    _, deliver = host_conversions(result, target, target, size)
    return fill, deliver


def chosen_schedule(decision: Decision) -> Schedule:
    """Return the schedule that carries out `decision`."""
    if decision.schedule:
        return decision.schedule
    if decision.by_levels:
        return decision.by_levels.schedule
    signature = decision.signature
    if decision.maps_peer_memory and is_shared(signature.algorithm) and signature.call in ON_RAILS:
        return _on_rails(decision)
    schedule = schedule_of(signature, len(decision.topology), decision.topology, decision.racks)
    return pipelined(schedule, BLOCK_PIECES) if _pipelines_blocks(decision) else schedule


def _pipelines_blocks(decision: Decision) -> bool:
    """Return whether to overlap the phases of binary blocks. All its chunks add in one order, so the bits stay."""
    signature = decision.signature
    size = len(decision.topology)
    is_sum = signature.call == "allreduce" and signature.op in ("sum", "avg") and not signature.codec
    if not (is_sum and signature.algorithm == "binary_blocks" and decision.path == HOST):
        return False
    has_two_blocks = size.bit_count() == 2  # with more, pieces measured no faster
    is_large = signature.nbytes >= max(size, 8) * PIPELINED_PER_RANK
    return has_two_blocks and is_large and size <= MOST_PIPELINED and len(set(decision.topology)) > 1


def _on_rails(decision: Decision) -> Schedule:
    from hpcdist.algorithms import rails

    name = decision.signature.algorithm
    hierarchy = decision.hierarchy
    outer = parse(name).outer or parse("circulant")
    nodes = len(hierarchy.sizes)
    between = for_collective("reduce_scatter", outer.name, nodes, racks=hierarchy.racks_of_nodes, has_counts=True)
    return rails.BY_COLLECTIVE[decision.signature.call](name, hierarchy, between)


def sizes_for(transport: Members, decision: Decision, count: int, itemsize: int) -> Sizes:
    """Return the sizes with which to lower `decision` for up to `count` elements of `itemsize` bytes."""
    inter_node = max(1, decision.segment_nbytes // itemsize)
    intra_node = max(1, decision.node_segment_nbytes // itemsize)
    own_node = transport.topology[transport.rank]
    segment_by_peer = [intra_node if node == own_node else inter_node for node in transport.topology]
    return Sizes(count, itemsize, segment_by_peer, decision.per_round)


def wants_single_copy(decision: Decision) -> bool:
    """Return whether the receivers of a collective through shared memory should read the senders' arrays directly.

    If many ranks read the same chunk, its one extra copy matters little, and they would contend for its page locks.
    """
    call = decision.signature.call
    size = len(decision.topology)
    has_many_readers = call in ("bcast", "allgather") and size > FEW_READERS
    if not decision.is_direct or call in REDUCING or has_many_readers:
        return False
    chunks = 1 if call == "bcast" else size
    return decision.signature.nbytes > SINGLE_COPY * chunks


def lowered(
    transport: Members, decision: Decision, schedule: Schedule, count: int, elements: Elements, banks: Banks | None
) -> UnboundProgram:
    """Return this rank's program for up to `count` elements. It uses `banks` if `decision` says so."""
    sizes = sizes_for(transport, decision, count, elements.itemsize)
    node = banks.node if banks and decision.bounced else None
    single_copy = bool(banks and banks.processes) and wants_single_copy(decision)
    average = elements.op == "avg"
    return lower_unbound(schedule, transport.rank, sizes, average, node, single_copy)
