"""Plans on host arrays: the program of the blocking call with the same arguments, bound to memory of its own."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, partial

import numpy as np
from numpy.typing import NDArray

from hpcdist import algorithms
from hpcdist.algorithms.custom import is_explicit
from hpcdist.collectives.agree.arguments import ValidCall
from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.run.host.arguments import TypedProgram
from hpcdist.collectives.run.host.banks import Banks, bank_nbytes_for, buffer_nbytes
from hpcdist.collectives.run.host.bound import HostRun
from hpcdist.collectives.run.host.executor import Executor
from hpcdist.collectives.run.host.programs import (
    WireFormat,
    conversions_for,
    lowered,
    run_arguments_of,
    sizes_for,
    wants_single_copy,
)
from hpcdist.collectives.run.plan_executor import PlanExecutor, SetUp
from hpcdist.device.buffers import address_of, is_read_only
from hpcdist.device.paths import HOST
from hpcdist.schedule.reach import Reach, reach
from hpcdist.schedule.stages import lower_zero_copy
from hpcdist.schedule.unbound import CACHE_LINE, Action, UnboundProgram
from hpcdist.transport.cross_memory import can_read, own_probe
from hpcdist.transport.mpi import MpiTransport
from hpcdist.transport.shared_memory import memory_of, pool_of, views
from hpcdist.util.backoff import AWAKE
from hpcdist.util.sizes import format_bytes

ABORTABLE_POLL_NS = 500_000  # how long a wait that can be aborted lasts between two checks
_NO_CONVERSION = tuple  # a call that does nothing, and needs no Python frame


class HostPlans(PlanExecutor):
    """Runs plans on the engine, and holds their program and shared memory."""

    def __init__(self, set_up: SetUp) -> None:
        super().__init__(set_up)
        decision = self.decision
        self._is_zero_copy = is_shared(decision.signature.algorithm) and not decision.bounced
        self._neighbors = decision.hierarchy.node_of(self.transport.rank, 0).ranks
        self._banks: Banks | None = None
        self._accumulator: NDArray | None = None
        self._programs: dict[bool, UnboundProgram] = {}  # by whether the neighbors read a separate input
        self._is_set_up = False

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return decision.path == HOST and not (decision.signature.codec or is_explicit(decision.signature.algorithm))

    @cached_property
    def _reach(self) -> Reach:
        return reach(self.schedule, self._neighbors) if self._is_zero_copy else Reach()

    def bind(self, buffer: NDArray, out: NDArray | None) -> HostRun:
        """See `PlanExecutor`. The first call is collective if the plans share memory."""
        call = self._host_call(buffer, out)
        transport = self.transport
        decision = self.decision
        data_format = WireFormat.of(call.collective, call.dtype, call.op, self._sums_at_once(), transport.size)
        capacity = _count_to_serve(call, decision)
        if not self._is_set_up:
            self._set_up(capacity, call.count, data_format)

        arguments = run_arguments_of(call, capacity // _parts_of(call, transport.size))
        conversions = None
        source = call.source
        target = call.target
        accumulator = self._accumulator
        if accumulator is not None:
            conversions = conversions_for(call, accumulator, transport.size)
            arguments = arguments._replace(source=address_of(accumulator), target=address_of(accumulator))
            source = target = accumulator

        reads_input = self._is_zero_copy and source is not target and memory_of(source) is not None
        if reads_input not in self._programs:
            self._programs[reads_input] = self._lowered(capacity, data_format, reads_input)
        program = TypedProgram(
            self._programs[reads_input], data_format.elements, f"{call.op}, {call.dtype}", title=decision.title
        )
        if is_read_only(source) and not reads_input and program.sends_input(target is not None):
            # UCX cannot send from read-only pages over RDMA, so each run sends a copy.
            call.source = np.empty_like(source)
            copy_input = partial(np.copyto, call.source.view(np.uint8), source.view(np.uint8))
            conversions = (copy_input, _NO_CONVERSION)
            arguments = run_arguments_of(call, arguments.largest)

        node_arrays = self._node_arrays(source, target, reads_input)
        addresses = [(address_of(node_source), address_of(node_target)) for node_source, node_target in node_arrays]
        executor = Executor(transport, self.tag, decision.compiled, self._banks, addresses)
        if self._scratch:
            executor.engine.scratch = self._scratch("messages", program.scratch_nbytes, np.uint8, False)
        _make_abortable(executor, transport)
        owners = (call, accumulator, node_arrays)
        run = HostRun(executor, program, arguments, owners, conversions, decision.bounced)
        run.payload = _sent_nbytes(program, call)
        return run

    def _sums_at_once(self) -> bool:
        """Return whether every sum combines the contributions of all ranks in one pass."""
        if self.decision.is_direct:
            return True
        return self._reach.at_once and len(self._neighbors) == self.transport.size

    def _node_arrays(
        self, source: NDArray | None, target: NDArray | None, reads_input: bool
    ) -> list[tuple[NDArray, NDArray]]:
        """Return the (input, output) of each rank of the node, or nothing unless the plan is zero-copy."""
        if not self._is_zero_copy:
            return []
        assert source is not None
        assert target is not None
        if not reads_input:
            source = target
        sources = views(self.transport, source, self._neighbors)
        targets = views(self.transport, target, self._neighbors)
        return list(zip(sources, targets, strict=True))

    def _set_up(self, capacity: int, count: int, data_format: WireFormat) -> None:
        """Allocate the banks for up to `capacity` elements, and any accumulator for `count`. Collective."""
        transport = self.transport
        decision = self.decision
        itemsize = data_format.elements.itemsize
        if decision.bounced:
            self._set_up_bounce_buffer(capacity * itemsize)
        elif self._is_zero_copy and decision.compiled:
            self._banks = Banks(transport, decision.hierarchy, pool_of(transport).flag(self.tag), CACHE_LINE)
        if data_format.accumulator:
            nbytes = count * itemsize
            if self._is_zero_copy:
                memory = pool_of(transport).allocate(nbytes, f"an average's accumulator of {format_bytes(nbytes)}")
            else:
                memory = np.empty(nbytes, np.uint8)
            self._accumulator = memory.view(data_format.accumulator.dtype)
        self._is_set_up = True

    def _set_up_bounce_buffer(self, nbytes: int) -> None:
        """Allocate the banks for arrays of `nbytes`, and probe for single-copy reads if they are wanted. Collective."""
        transport = self.transport
        decision = self.decision
        # A pairwise reduction may publish the whole array in every step.
        copies = len(self.schedule.steps) if algorithms.is_reproducible(decision.signature.algorithm) else 1
        bank_nbytes = bank_nbytes_for(copies * nbytes, decision.hierarchy)
        memory = pool_of(transport).bounce_buffer(self.tag, buffer_nbytes(bank_nbytes), not decision.is_explicit)
        self._banks = Banks(transport, decision.hierarchy, memory, bank_nbytes)
        if wants_single_copy(decision):
            probes = transport.exchange(own_probe(), "offer their memory")
            can_read_all = all(map(can_read, probes))
            if all(transport.exchange(can_read_all, "read each other's memory")):
                self._banks.processes = [probe.process for probe in probes]

    def _lowered(self, capacity: int, data_format: WireFormat, reads_input: bool) -> UnboundProgram:
        transport = self.transport
        elements = data_format.elements
        if self._is_zero_copy:
            sizes = sizes_for(transport, self.decision, capacity, elements.itemsize)
            barrier = self._banks.node if self._banks else algorithms.recursive_doubling(len(self._neighbors))
            average = elements.op == "avg"
            return lower_zero_copy(self.schedule, transport.rank, sizes, self._reach, barrier, average, reads_input)
        program = lowered(transport, self.decision, self.schedule, capacity, elements, self._banks)
        if transport.peers:
            return _renumbered(program, transport.peers)
        return program

    def forget_memory(self) -> None:
        """Drop the references to the banks and the accumulator, so that their memory can be released."""
        self._banks = None
        self._accumulator = None


def _count_to_serve(call: ValidCall, decision: Decision) -> int:
    """Return the length of an array with equal chunks that are as large as the largest chunk of any rank."""
    if not call.starts or call.has_own_counts:
        return decision.signature.count
    input_starts, _ = call.starts
    largest_chunk = int(np.diff(input_starts).max())
    return largest_chunk * _parts_of(call, len(decision.topology))


def _parts_of(call: ValidCall, ranks: int) -> int:
    return len(call.starts[0]) - 1 if call.starts else ranks


def _sent_nbytes(program: TypedProgram, call: ValidCall) -> int:
    """Return the bytes that this rank sends in messages in one run."""
    if not call.starts:
        return program.sent_nbytes(call.count)
    input_starts, output_starts = call.starts
    return program.sent_nbytes(call.count, (input_starts.tolist(), output_starts.tolist()))


def _renumbered(program: UnboundProgram, peers: Sequence[int]) -> UnboundProgram:
    """Address the messages of `program` to the communicator's ranks, which `peers` lists for the schedule's."""
    stages = []
    for stage in program.stages:
        instructions = []
        for instruction in stage.instructions:
            if instruction.action in (Action.SEND, Action.RECEIVE):
                instruction = instruction._replace(peer=peers[instruction.peer])
            instructions.append(instruction)
        stages.append(stage._replace(instructions=tuple(instructions)))
    return program._replace(stages=tuple(stages))


def _make_abortable(executor: Executor, transport: MpiTransport) -> None:
    """Let the waits of `executor` back off and end with an exception, if the transport asks for that."""
    if check := transport.check_aborted:
        executor.wait_with(lambda _: check(), ABORTABLE_POLL_NS)
        executor.sleep_after(AWAKE)
