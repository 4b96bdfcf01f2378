"""Build the programs of collectives on host arrays. Blocking calls and plans get theirs from the same functions.

The result depends only on the call's arguments and on what the ranks have agreed on. So a rank builds a program
without communicating, and ranks that make the same call build matching programs.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from hpcdist.collectives.agree.arguments import ValidCall
from hpcdist.collectives.agree.signature import REDUCING, AccumulatorFormat, accumulator_format
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.run.averaged import Conversions, host_conversions
from hpcdist.collectives.run.host.arguments import Elements, RunArguments
from hpcdist.collectives.run.host.banks import Banks
from hpcdist.device.buffers import address_of
from hpcdist.kernels.reduce import LOGICAL
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.stages import Sizes, lower_unbound
from hpcdist.schedule.unbound import UnboundProgram
from hpcdist.transport.members import Members

SINGLE_COPY = 1 << 14  # bytes per chunk, above which a system call costs less than a second copy
FEW_READERS = 4  # ranks, up to which all may read the same chunk from its owner's array


def identity_of(*arguments: object) -> int:
    """Return a 63-bit hash of the arguments' text, which is equal on all ranks for equal arguments."""
    return xxh3_64_intdigest(repr(arguments).encode()) >> 1


class WireFormat(NamedTuple):
    """The format of a call's data while it is communicated, and the conversion to it, if one is needed."""

    elements: Elements
    accumulator: AccumulatorFormat | None

    @classmethod
    def of(cls, collective: str, dtype: np.dtype, op: str, at_once: bool, size: int) -> WireFormat:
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


def run_arguments_of(call: ValidCall, largest: int = 0) -> RunArguments:
    """Return the addresses of a call's host arrays. `largest` is the largest of any rank's unequal counts."""
    arrays = (call.source, call.source_first), (call.target, call.target_first)
    bases = [address_of(array) - first * array.itemsize for array, first in arrays if array is not None] or [0]
    starts = map(address_of, call.starts) if call.starts else iter((0, 0))
    return RunArguments(bases[0], bases[-1], next(starts), next(starts), call.count, largest)
