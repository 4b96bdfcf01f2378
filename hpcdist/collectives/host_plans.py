"""Plans on host arrays: the program of the blocking call with the same arguments, bound to memory of its own."""

from __future__ import annotations

from functools import cached_property, partial

import numpy as np
from numpy.typing import NDArray

from hpcdist import algorithms
from hpcdist.collectives.arguments import ValidCall
from hpcdist.collectives.call_info import is_shared
from hpcdist.collectives.decision import Decision
from hpcdist.collectives.plan_executor import PlanExecutor, SetUp
from hpcdist.collectives.programs import Format, conversions_for, lowered, sizes_for, wants_single_copy
from hpcdist.device.buffers import address_of, is_read_only
from hpcdist.device.paths import HOST
from hpcdist.executor.host.arguments import TypedProgram
from hpcdist.executor.host.banks import Banks, bank_nbytes_for, buffer_nbytes
from hpcdist.executor.host.bound import HostRun
from hpcdist.executor.host.executor import Executor
from hpcdist.schedule.reach import Reach, reach
from hpcdist.schedule.stages import lower_zero_copy
from hpcdist.schedule.unbound import CACHE_LINE, Action, UnboundProgram
from hpcdist.transport.cross_memory import can_read, own_probe
from hpcdist.transport.mpi import MpiTransport
from hpcdist.transport.shared_memory import memory_of, pool_of, views
from hpcdist.util.backoff import AWAKE
from hpcdist.util.sizes import format_bytes

ABORTABLE_POLL_NS = 500_000  # how long a wait that can be aborted lasts between two checks


class HostPlans(PlanExecutor):
    """Runs plans on the engine, and holds their program and shared memory."""

    def __init__(self, set_up: SetUp) -> None:
        super().__init__(set_up)
        transport, decision = self.transport, self.decision
        self._is_zero_copy = is_shared(decision.signature.algorithm) and not decision.bounced
        self._neighbors = decision.hierarchy.node_of(transport.rank, 0).ranks
        self._banks: Banks | None = None
        self._accumulator: NDArray | None = None
        self._programs: dict[bool, UnboundProgram] = {}  # by whether the neighbors read a separate input
        self._is_set_up = False

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return decision.path == HOST and not decision.signature.codec

    @cached_property
    def _reach(self) -> Reach:
        return reach(self.schedule, self._neighbors) if self._is_zero_copy else Reach()

    def bind(self, buffer: NDArray, out: NDArray | None) -> HostRun:
        """See `PlanExecutor`. The first call is collective if the plans share memory."""
        call = self._host_call(buffer, out)
        transport, decision = self.transport, self.decision
        at_once = decision.is_direct or (self._reach.at_once and len(self._neighbors) == transport.size)
        data = Format.of(call.collective, call.dtype, call.op, at_once, transport.size)
        count = _count_to_serve(call, decision)
        if not self._is_set_up:
            self._set_up(count, call.count, data)
        arguments, conversions = call.run_arguments(count // transport.size), None
        source, target = call.source, call.target
        if (wide := self._accumulator) is not None:
            conversions = conversions_for(call, wide, transport.size)
            arguments = arguments._replace(source=address_of(wide), target=address_of(wide))
            source = target = wide
        reads_input = self._is_zero_copy and source is not target and memory_of(source) is not None
        if reads_input not in self._programs:
            self._programs[reads_input] = self._lowered(count, data, reads_input)
        program = TypedProgram(self._programs[reads_input], data.elements, f"{call.op}, {call.dtype}")
        if is_read_only(source) and not reads_input and program.sends_input(target is not None):
            call.source = np.empty_like(source)
            conversions = partial(np.copyto, call.source.view(np.uint8), source.view(np.uint8)), tuple
            arguments = call.run_arguments(arguments.largest)
        arrays: list[list[NDArray]] = []
        if self._is_zero_copy:
            assert source is not None
            assert target is not None
            arrays = [views(transport, array, self._neighbors) for array in (source if reads_input else target, target)]
        addresses = [(address_of(one), address_of(other)) for one, other in zip(*arrays, strict=True)]
        executor = Executor(transport, self.tag, decision.compiled, self._banks, addresses)
        _make_abortable(executor, transport)
        run = HostRun(executor, program, arguments, (call, wide, arrays), conversions, decision.bounced)
        starts = call.starts and (call.starts[0].tolist(), call.starts[1].tolist())
        run.payload = program.sent_nbytes(call.count, starts)
        return run

    def _set_up(self, count: int, length: int, data: Format) -> None:
        """Allocate the banks for up to `count` elements, and any accumulator for `length`. Collective."""
        transport, decision = self.transport, self.decision
        if decision.bounced:
            # A pairwise reduction may publish the whole array in every step.
            copies = len(self.schedule.steps) if algorithms.is_reproducible(decision.signature.algorithm) else 1
            bank_nbytes = bank_nbytes_for(copies * count * data.elements.itemsize, decision.hierarchy)
            memory = pool_of(transport).bounce_buffer(self.tag, buffer_nbytes(bank_nbytes), not decision.is_explicit)
            self._banks = Banks(transport, decision.hierarchy, memory, bank_nbytes)
            if wants_single_copy(decision):
                probes = transport.exchange(own_probe(), "offer their memory")
                if all(transport.exchange(all(map(can_read, probes)), "read each other's memory")):
                    self._banks.processes = [probe.process for probe in probes]
        elif self._is_zero_copy and decision.compiled:
            self._banks = Banks(transport, decision.hierarchy, pool_of(transport).flag(self.tag), CACHE_LINE)
        if data.accumulator:
            nbytes = length * data.elements.itemsize
            what = f"an average's accumulator of {format_bytes(nbytes)}"
            memory = pool_of(transport).allocate(nbytes, what) if self._is_zero_copy else np.empty(nbytes, np.uint8)
            self._accumulator = memory.view(data.accumulator.dtype)
        self._is_set_up = True

    def _lowered(self, count: int, data: Format, reads_input: bool) -> UnboundProgram:
        transport, elements = self.transport, data.elements
        if self._is_zero_copy:
            sizes = sizes_for(transport, self.decision, count, elements.itemsize)
            barrier = self._banks.node if self._banks else algorithms.recursive_doubling(len(self._neighbors))
            average = elements.op == "avg"
            return lower_zero_copy(self.schedule, transport.rank, sizes, self._reach, barrier, average, reads_input)
        program = lowered(transport, self.decision, self.schedule, count, elements, self._banks)
        return _renumbered(program, transport) if transport.peers else program

    def forget_memory(self) -> None:
        """Drop the references to the banks and the accumulator, so that their memory can be released."""
        self._banks = self._accumulator = None


def _count_to_serve(call: ValidCall, decision: Decision) -> int:
    """Return the length of an array with equal chunks that are as large as the largest chunk of any rank."""
    if not call.starts or call.has_own_counts:
        return decision.signature.count
    return int(np.diff(call.starts[0]).max()) * len(decision.topology)


def _renumbered(program: UnboundProgram, transport: MpiTransport) -> UnboundProgram:
    """Address the messages of `program` to the ranks of the transport's communicator."""
    peers, messages = transport.peers or (), (Action.SEND, Action.RECEIVE)
    stages = []
    for stage in program.stages:
        instructions = (
            instruction._replace(peer=peers[instruction.peer]) if instruction.action in messages else instruction
            for instruction in stage.instructions
        )
        stages.append(stage._replace(instructions=tuple(instructions)))
    return program._replace(stages=tuple(stages))


def _make_abortable(executor: Executor, transport: MpiTransport) -> None:
    """Let the waits of `executor` back off and end with an exception, if the transport asks for that."""
    if check := transport.check_aborted:
        executor.wait_with(lambda _: check(), ABORTABLE_POLL_NS)
        executor.sleep_after(AWAKE)
