"""Create a plan: validate its arguments on all ranks, choose its algorithm and bind its arrays."""

from __future__ import annotations

import warnings
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from hpcdist.algorithms import BY_COLLECTIVE, SHARED, is_reproducible, settled
from hpcdist.collectives.arguments import (
    Arguments,
    DeviceCall,
    InvalidCallError,
    ValidCall,
    refuse_function,
    validated_for_plan,
)
from hpcdist.collectives.call_info import Table, gather
from hpcdist.collectives.decide import decide_together
from hpcdist.collectives.plan import Collective, Plan
from hpcdist.collectives.signature import (
    CALLS,
    REDUCING,
    Signature,
    plan_problems,
    problem_of_buffers,
    problem_of_options,
)
from hpcdist.device.foreign import as_array, as_operand
from hpcdist.device.paths import AUTO, asked_for
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import raise_together
from hpcdist.schedule.hierarchy import Hierarchy
from hpcdist.transport.mpi import MpiTransport
from hpcdist.transport.shared_memory import SharedMemoryError
from hpcdist.tuning.choice import LIBRARY


class PlanOptions(NamedTuple):
    """The unvalidated arguments of `hpcdist.plan` that blocking calls do not have."""

    segment_nbytes: Any
    topology: Any
    selection: Table
    path: Any
    codec: Any


def make_plan(transport: MpiTransport, given: Arguments, options: PlanOptions) -> Plan:
    """Create the plan that `hpcdist.plan` documents. Collective."""
    buffer, out = (
        as_operand(array, given.op) if given.collective in REDUCING else as_array(array) for array in given[1:3]
    )
    given, stored = given._replace(buffer=buffer, out=out), options.topology
    if isinstance(stored, Hierarchy):  # from a checkpoint, whose order of sums must be kept
        options = options._replace(topology=stored.nodes.tolist())
    call, signature, problem = None, Signature(str(given.collective), -1, "", "", ""), None
    try:
        call, signature = _validated(transport, given, options)
    except InvalidCallError as error:
        problem = str(error)
    info, table, _ = gather(transport, signature, problem, out if buffer is None else buffer, out, options.selection)
    assert call
    if isinstance(stored, Hierarchy):
        info = replace(info, domains=stored.domains, nics=stored.nics)
    if call.has_own_counts:
        info = replace(info, signature=replace(signature, count=_largest_count(transport, call) * transport.size))
    decision = decide_together(transport, info, table)
    try:
        return Collective(transport, decision, starts=call.starts).bind_together(buffer, out)
    except SharedMemoryError as error:
        if not decision.bounced:
            raise
        info = replace(info, not_bounced=error.reason)
    decision = decide_together(transport, info, table)
    return Collective(transport, decision, starts=call.starts).bind_together(buffer, out)


def _validated(transport: MpiTransport, given: Arguments, options: PlanOptions) -> tuple[ValidCall, Signature]:
    """Check this rank's arguments, and return its arrays and what must be equal on all ranks."""
    collective = given.collective
    if collective not in CALLS:
        raise InvalidCallError(f"there is no collective {collective!r} for plans; choose from {', '.join(CALLS)}")
    try:
        nodes = None if options.topology is None else tuple(options.topology)
    except TypeError as error:
        raise InvalidCallError(
            f"the topology must be node numbers, one per rank, not {options.topology!r:.60}: {error}"
        ) from None
    refuse_function(given.algorithm)
    call = validated_for_plan(given._replace(algorithm=AUTO), transport)
    if collective == "allreduce":
        algorithm = settled(given.algorithm, transport.size, nodes or transport.topology)
    else:
        algorithm = _known_or_first(collective, str(given.algorithm))
    is_on_device = isinstance(call, DeviceCall)
    signature = replace(
        call.signature,
        algorithm=str(algorithm),
        segment_nbytes=options.segment_nbytes,
        topology=nodes,
        path=str(asked_for(options.path) if is_on_device else options.path),
        codec=str(options.codec),
    )
    problem = _device_problem(call, given) if is_on_device else None
    if (
        problem := problem
        or next(plan_problems(signature, transport), None)
        or problem_of_options(signature, transport)
    ):
        raise InvalidCallError(problem)
    return call, signature


def _device_problem(call: ValidCall, given: Arguments) -> str | None:
    """Return an error message unless every rank's device arrays are whole, as the GPU executors need them."""
    if call.collective in ("gather", "scatter"):
        return f"a plan on device arrays cannot {call.collective}; use hpcdist.{call.collective}"
    return None if call.has_own_counts else problem_of_buffers(call.collective, given.buffer, given.out)


def _known_or_first(collective: str, algorithm: str) -> str:
    """Replace an unknown algorithm for bcast, reduce or alltoall with the one that releases ran for any name."""
    known = BY_COLLECTIVE[collective] if collective in ("bcast", "reduce", "alltoall") else None
    if not known or algorithm in (AUTO, SHARED, LIBRARY, *known) or is_reproducible(algorithm):
        return algorithm
    first = next(iter(known))
    warnings.warn(
        f"{collective} has no algorithm {algorithm!r}, so {first!r} is used; choose from {AUTO}, {', '.join(known)}",
        stacklevel=5,
    )
    return first


def _largest_count(transport: MpiTransport, call: ValidCall) -> int:
    """Check that the ranks of an all-to-all expect what their peers send, and return the largest count. Collective."""
    assert call.starts
    sent, expected = (np.diff(starts).tolist() for starts in call.starts)
    arriving, rank = transport.comm.alltoall(sent), transport.rank
    problems = (
        f"the ranks' counts do not match: rank {peer} has counts[{rank}]={count}, but out_counts[{peer}]={due}"
        for peer, (count, due) in enumerate(zip(arriving, expected, strict=True))
        if count != due
    )
    errors, largest = zip(*transport.exchange((next(problems, None), max(sent)), "compare their counts"), strict=True)
    raise_together(errors, ArgumentError)
    return int(max(largest))
