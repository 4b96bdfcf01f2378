"""Create a plan: validate its arguments on all ranks, choose its algorithm and bind its arrays."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcdist.algorithms import ONE_KERNEL, settled
from hpcdist.algorithms.custom import is_compiled
from hpcdist.algorithms.table import canonical_name
from hpcdist.collectives.agree.arguments import (
    Arguments,
    DeviceCall,
    InvalidCallError,
    ValidCall,
    refuse_function,
    validated_for_plan,
)
from hpcdist.collectives.agree.signature import (
    CALLS,
    HALF_CODECS,
    Signature,
    plan_problems,
    problem_of_buffers,
    problem_of_options,
)
from hpcdist.collectives.choose.auto import Table
from hpcdist.collectives.choose.choice import NCCL
from hpcdist.collectives.choose.decide import decide_together
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.plan.capabilities import gather, without_peer_path
from hpcdist.collectives.plan.plan import Collective, Plan
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.collectives.run.plan_executor import Scratch
from hpcdist.device.accelerator import Accelerator, DeviceArray, idle
from hpcdist.device.cuda_tensors import gpu_of_tensors, on_torch_stream
from hpcdist.device.foreign import as_array
from hpcdist.device.paths import AUTO, STAGED, asked_for
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.mpi.collective_errors import Failure, on_all, raise_together
from hpcdist.schedule.averages import prescale_for
from hpcdist.schedule.hierarchy import Hierarchy
from hpcdist.transport.mpi import MpiTransport
from hpcdist.transport.shared_memory import SharedMemoryError
from hpcdist.util.recorder import RECORDER, SETTING_UP

if TYPE_CHECKING:
    from hpcdist.collectives.run.explicit.compiled import CompiledCode
    from hpcdist.collectives.run.gpu.tensor_run import StandIns


class PlanOptions(NamedTuple):
    """The unvalidated arguments of `hpcdist.plan` that blocking calls do not have, and any shared scratch memory."""

    segment_nbytes: Any = None
    topology: Any = None
    selection: Table = None
    path: Any = AUTO
    codec: Any = ""
    scratch: Scratch | None = None
    may_have_shadow: bool = False  # whether the algorithm may be "shadowed"
    code: CompiledCode | None = None  # that of a compiled algorithm, if it exists already


@RECORDER.spanning(SETTING_UP)
def make_plan(transport: MpiTransport, given: Arguments, options: PlanOptions) -> Plan:
    """Create the plan that `hpcdist.plan` documents. Collective."""
    gpu = gpu_of_tensors(given.buffer, given.out)
    with on_torch_stream(gpu):
        viewed = given._replace(buffer=as_array(given.buffer), out=as_array(given.out))
        return _make_plan(transport, viewed, options, gpu)


def _make_plan(transport: MpiTransport, arguments: Arguments, options: PlanOptions, gpu: int | None) -> Plan:
    """Create a plan on NumPy or CuPy arrays. `gpu` is their GPU if they are views of PyTorch's tensors."""
    hierarchy = None
    if isinstance(options.topology, Hierarchy):  # from a checkpoint, whose order of sums must be kept
        hierarchy = options.topology
        options = options._replace(topology=hierarchy.nodes.tolist())

    # A rank with invalid arguments still takes part in `gather`, which raises the error on all ranks.
    call = None
    problem = None
    try:
        call, signature = _validated(transport, arguments, options)
    except InvalidCallError as error:
        signature = Signature(str(arguments.collective), count=-1, dtype="", op="", algorithm="")
        problem = Failure.of(error, str(error))
    stand_ins = None
    if gpu is not None and isinstance(call, DeviceCall):
        stand_ins = _stand_ins(call.device, arguments.buffer, arguments.out)
    buffer, out = _arrays_to_bind(arguments, stand_ins)
    if buffer is None:  # only the root of a scatter has an input
        buffer = out
    info, table, _ = gather(transport, signature, problem, buffer, out, options.selection)
    assert call

    half = None
    if signature.codec in HALF_CODECS:
        from hpcdist.codecs.halves import HalfCopy
        from hpcdist.collectives.run.in_halves import InHalves

        copy = on_all(transport.comm, lambda: HalfCopy(buffer, signature.codec, prescale_for(transport.size)))
        half = partial(InHalves, copy=copy, buffer=call.source, out=call.target)
        arguments = arguments._replace(buffer=copy.array, out=None)
        stand_ins = None
        signature = replace(signature, dtype=signature.codec, itemsize=copy.array.itemsize, codec="")
        info, table, _ = gather(transport, signature, None, copy.array, None, options.selection)
    if hierarchy is not None:
        info = replace(info, domains=hierarchy.domains, nics=hierarchy.nics, racks=hierarchy.racks)
    if call.has_own_counts:
        largest_count = _largest_count(transport, call)
        info = replace(info, signature=replace(signature, count=largest_count * transport.size))
    decision = decide_together(transport, info, table)

    if not _exposes_arrays(decision):
        stand_ins = None
    buffer, out = _arrays_to_bind(arguments, stand_ins)
    code = options.code or (compile_code(transport, signature) if is_compiled(signature.algorithm) else None)

    def wrap(bound: Bound) -> Bound:
        if code:
            bound = code.wrap(bound, buffer if out is None else out)
        if half:
            bound = half(bound)
        if gpu is None:
            return bound
        from hpcdist.collectives.run.gpu.tensor_run import TensorRun

        return TensorRun(bound, gpu, stand_ins)

    def set_up(decision: Decision) -> Collective:
        if code:
            decision = replace(decision, schedule=code.schedule)
        return Collective(transport, decision, starts=code.starts if code else call.starts, scratch=options.scratch)

    try:
        return set_up(decision).bind_together(buffer, out, wrap=wrap)
    except SharedMemoryError as error:
        if not decision.bounced:
            raise
        info = replace(info, not_bounced=error.reason)
    except AgreedError as error:
        info = without_peer_path(info, error)

    # Bounce buffers or the peers' memory are not available, so all ranks choose again without them.
    decision = decide_together(transport, info, table)
    return set_up(decision).bind_together(buffer, out, wrap=wrap)


def compile_code(transport: MpiTransport, signature: Signature) -> CompiledCode:
    """Compile the algorithm of `signature`, and compare it with its function on these ranks. Collective."""
    from hpcdist.collectives.run.explicit.compiled import checked_code

    def run(code: CompiledCode, values: Any) -> None:
        arguments = Arguments("allreduce", values, None, "sum", signature.algorithm, 0)
        with make_plan(transport, arguments, PlanOptions(code=code)) as plan:
            plan()

    return checked_code(transport, signature, run)


def _stand_ins(device: Accelerator, buffer: DeviceArray, out: DeviceArray | None) -> StandIns | None:
    """Allocate arrays that other processes can map, if they cannot map a tensor, as with expandable segments."""
    arrays = [buffer] if out is None else [buffer, out]
    if not any(map(device.unshareable, arrays)):
        return None
    from hpcdist.collectives.run.gpu.tensor_run import StandIns

    try:
        shareable = [idle(device, array.size, array.dtype).reshape(array.shape) for array in arrays]
    except MemoryError:  # the data is then staged through the host, and `why_path` says why
        return None
    return StandIns(device, before=(shareable[0], buffer), after=(arrays[-1], shareable[-1]))


def _arrays_to_bind(arguments: Arguments, stand_ins: StandIns | None) -> tuple[Any, Any]:
    """Return the plan's `buffer` and `out`: the stand-ins if there are any, or else the caller's arrays."""
    if stand_ins is None:
        return arguments.buffer, arguments.out
    buffer, _ = stand_ins.before
    if arguments.out is None:
        return buffer, None
    _, out = stand_ins.after
    return buffer, out


def _exposes_arrays(decision: Decision) -> bool:
    """Return whether other processes, or the MPI library on their behalf, access a plan's device arrays."""
    if decision.signature.algorithm in (ONE_KERNEL, NCCL):
        return False
    return decision.path != STAGED or decision.maps_peer_memory


def _validated(transport: MpiTransport, arguments: Arguments, options: PlanOptions) -> tuple[ValidCall, Signature]:
    """Check this rank's arguments, and return its arrays and what must be equal on all ranks."""
    collective = arguments.collective
    if collective not in CALLS:
        raise InvalidCallError(f"there is no collective {collective!r} for plans; choose from {', '.join(CALLS)}")
    nodes = _node_numbers(options.topology)
    refuse_function(arguments.algorithm)
    call = validated_for_plan(arguments._replace(algorithm=AUTO), transport)
    if collective == "allreduce":
        algorithm = settled(arguments.algorithm, transport.size, nodes or transport.topology)
    else:
        algorithm = str(arguments.algorithm)
    path = asked_for(options.path) if isinstance(call, DeviceCall) else options.path
    signature = replace(
        call.signature,
        algorithm=canonical_name(str(algorithm)),
        segment_nbytes=options.segment_nbytes,
        topology=nodes,
        path=str(path),
        codec=str(options.codec),
    )
    if isinstance(call, DeviceCall) and (problem := _device_problem(call, arguments)):
        raise InvalidCallError(problem)
    if problem := next(plan_problems(signature, transport), None):
        raise InvalidCallError(problem)
    if problem := problem_of_options(signature, transport, options.may_have_shadow, is_plan=True):
        raise InvalidCallError(problem)
    return call, signature


def _node_numbers(topology: Any) -> tuple[int, ...] | None:
    if topology is None:
        return None
    try:
        return tuple(topology)
    except TypeError as error:
        raise InvalidCallError(
            f"the topology must be node numbers, one per rank, not {topology!r:.60}: {error}"
        ) from None


def _device_problem(call: ValidCall, arguments: Arguments) -> str | None:
    """Return an error message unless every rank's device arrays are whole, as the GPU executors need them."""
    if call.collective in ("gather", "scatter"):
        return f"a plan on device arrays cannot {call.collective}; use hpcdist.{call.collective}"
    may_hold_a_shard = call.collective in ("allgather", "reduce_scatter") and arguments.out is not None
    if may_hold_a_shard and arguments.out.size != arguments.buffer.size:
        return f"a plan on device arrays takes only whole arrays; omit out, or use hpcdist.{call.collective}"
    if call.has_own_counts:
        return None
    return problem_of_buffers(call.collective, arguments.buffer, arguments.out)


def _largest_count(transport: MpiTransport, call: ValidCall) -> int:
    """Check that the ranks of an all-to-all expect what their peers send, and return the largest count. Collective."""
    assert call.starts
    input_starts, output_starts = call.starts
    send_counts = np.diff(input_starts).tolist()
    receive_counts = np.diff(output_starts).tolist()
    incoming_counts = transport.comm.alltoall(send_counts)
    problem = _count_mismatch(transport.rank, incoming_counts, receive_counts)
    answers = transport.exchange((problem, max(send_counts)), "compare their counts")
    problems, largest_counts = zip(*answers, strict=True)
    raise_together(problems, ArgumentError)
    return int(max(largest_counts))


def _count_mismatch(rank: int, incoming_counts: list[int], receive_counts: list[int]) -> str | None:
    """Return an error message for the first peer that sends `rank` another count than it expects, or None."""
    for peer, (count, expected) in enumerate(zip(incoming_counts, receive_counts, strict=True)):
        if count != expected:
            return (
                f"the ranks' counts do not match: rank {peer} has counts[{rank}]={count}, "
                f"but out_counts[{peer}]={expected}"
            )
    return None
