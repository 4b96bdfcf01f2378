"""Build the programs of collectives on host arrays. Blocking calls and plans get theirs from the same functions.

The result depends only on the call's arguments and on facts that the ranks have agreed on. So a rank builds a program
without communicating, and ranks that make the same call build matching programs.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from hpcdist import algorithms
from hpcdist.collectives.arguments import ValidCall
from hpcdist.collectives.decide import Decision
from hpcdist.collectives.signature import REDUCING, schedule_of
from hpcdist.executor.averaged import AccumulatorFormat, Conversions, accumulator_format, host_conversions
from hpcdist.executor.unbound.arguments import Elements
from hpcdist.executor.unbound.banks import Banks
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.stages import Sizes, lower_unbound
from hpcdist.schedule.unbound import UnboundProgram
from hpcdist.transport.mpi import MpiTransport
from hpcdist.tuning import by_size


def identity_of(*arguments: object) -> int:
    """Return a 63-bit hash of the arguments' text, which is equal on all ranks for equal arguments."""
    return xxh3_64_intdigest(repr(arguments).encode()) >> 1


class Format(NamedTuple):
    """The format of a call's data while it is communicated, and the conversion to it, if one is needed."""

    elements: Elements
    accumulator: AccumulatorFormat | None

    @classmethod
    def of(cls, collective: str, dtype: np.dtype, op: str, at_once: bool) -> Format:
        """Return the format for arrays of `dtype`; see `accumulator_format` for `at_once`."""
        if collective not in REDUCING:
            return cls(Elements.moved(dtype.itemsize), None)
        wide = accumulator_format(dtype, op, at_once)
        as_it_is = dtype.kind == "c" or (wide.each, wide.dtype) == (1, dtype)  # complex is two floats already
        return cls(Elements(wide.each * wide.dtype.itemsize, wide.dtype, wide.op), None if as_it_is else wide)


def conversions_for(call: ValidCall, accumulator: NDArray, size: int) -> Conversions:
    """Return the functions that fill `accumulator` from the input of `call`, and that deliver this rank's result."""
    assert call.source is not None
    each, target = accumulator.size // max(1, call.count), call.source[:0] if call.target is None else call.target
    delivered = accumulator[each * call.target_first :][: each * target.size]
    enter = host_conversions(accumulator, call.source, call.source, size)[0]
    return enter, host_conversions(delivered, target, target, size)[1]


def chosen_schedule(decision: Decision) -> Schedule:
    """Return the schedule that carries out `decision`."""
    signature, size = decision.signature, len(decision.topology)
    if not decision.bounced:
        return schedule_of(signature, size, decision.topology)
    if signature.call != "allreduce":
        return algorithms.for_collective(signature.call, "direct", size, signature.root)
    return algorithms.one_shot(size) if by_size.is_one_shot(size, signature.nbytes) else algorithms.two_shot(size)


def sizes_for(transport: MpiTransport, decision: Decision, count: int, itemsize: int) -> Sizes:
    """Return the sizes with which to lower `decision` for up to `count` elements of `itemsize` bytes."""
    between, inside = (max(1, each // itemsize) for each in (decision.segment_nbytes, decision.node_segment_nbytes))
    own = transport.topology[transport.rank]
    return Sizes(count, itemsize, [inside if node == own else between for node in transport.topology])


def wants_single_copy(decision: Decision) -> bool:
    """Return whether the receivers of a collective through shared memory should read the senders' arrays directly."""
    signature = decision.signature
    return decision.bounced and by_size.prefers_single_copy(signature.call, len(decision.topology), signature.nbytes)


def lowered(
    transport: MpiTransport, decision: Decision, schedule: Schedule, count: int, elements: Elements, banks: Banks | None
) -> UnboundProgram:
    """Return this rank's program for up to `count` elements. It uses `banks` if `decision` says so."""
    sizes, node = sizes_for(transport, decision, count, elements.itemsize), banks.node if banks else None
    single_copy = bool(banks and banks.processes) and wants_single_copy(decision)
    average = elements.op == "avg"
    return lower_unbound(schedule, transport.rank, sizes, average, node if decision.bounced else None, single_copy)
