"""Plans whose programs list every operation for one element count: on device arrays, and with codecs."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import replace

from numpy.typing import NDArray

from hpcdist.algorithms import ONE_KERNEL
from hpcdist.codecs import codec_of
from hpcdist.collectives.call_info import is_shared
from hpcdist.collectives.decision import Decision
from hpcdist.collectives.peer_access import neighbors
from hpcdist.collectives.plan_executor import PlanExecutor, SetUp
from hpcdist.device import Accelerator, accelerator_of
from hpcdist.device.accelerator import idle
from hpcdist.device.paths import HOST, PEER, STAGED
from hpcdist.executor.averaged import Averaged, accumulator_format
from hpcdist.executor.bind import BoundProgram, allocate_scratch
from hpcdist.executor.gpu.one_kernel import OneKernel, OneKernelProgram
from hpcdist.executor.gpu.peer_memory import PeerMemoryProgram
from hpcdist.executor.lifecycle import Bound
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from hpcdist.schedule.program import Program
from hpcdist.schedule.reach import Reach, reach
from hpcdist.transport import Transport
from hpcdist.transport.coded import CodedTransport
from hpcdist.transport.coded_device import DeviceCodedTransport
from hpcdist.transport.cuda_ipc import IpcTransport


class OneKernelPlans(PlanExecutor):
    """Runs "one_kernel", which needs no program."""

    _kernel: OneKernel | None = None

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return decision.signature.algorithm == ONE_KERNEL

    def connect(self, buffer: NDArray) -> None:
        """Map the other GPUs' memory. Collective."""
        self._kernel = OneKernel(self.transport, accelerator_of(buffer), self.tag, buffer.nbytes)

    def bind(self, buffer: NDArray, out: NDArray | None) -> Bound:
        """See `PlanExecutor`."""
        assert self._kernel
        return OneKernelProgram(self._kernel, self.decision.signature.op, buffer, buffer if out is None else out)

    def forget_memory(self) -> None:
        """See `PlanExecutor`."""
        self._kernel = None


class LoweredPlans(PlanExecutor):
    """Holds the programs of `schedule.lower` and their scratch memory, and wraps an average in its conversions."""

    def __init__(self, set_up: SetUp) -> None:
        super().__init__(set_up)
        signature = self.decision.signature
        self._scratch = set_up.scratch
        self._format = accumulator_format(HOST_DTYPES[signature.dtype], signature.op, at_once=False)
        self._programs: dict[bool, Program] = {}  # by `reads_input`
        self._inboxes: dict[tuple[str, bool], NDArray] = {}  # by device and `reads_input`
        self._accumulators: dict[str, NDArray] = {}  # by device

    @abstractmethod
    def _bind_as_is(self, buffer: NDArray, out: NDArray | None, device: Accelerator | None) -> Bound:
        """Bind arrays that need no conversion to a wider dtype."""

    def _reach(self) -> Reach:
        """Return the ranks whose memory this rank accesses directly."""
        return Reach()

    def bind(self, buffer: NDArray, out: NDArray | None) -> Bound:
        """See `PlanExecutor`."""
        signature, device = self.decision.signature, accelerator_of(buffer)
        if self._format == (1, HOST_DTYPES[signature.dtype], signature.op):
            return self._bind_as_is(buffer, out, device)
        assert device  # codecs need no accumulator
        accumulator = self._accumulator(device)
        reduction = self._bind_as_is(accumulator, None, device)
        return Averaged(reduction, accumulator, buffer, buffer if out is None else out, self.transport.size, device)

    def forget_memory(self) -> None:
        """See `PlanExecutor`."""
        self._inboxes.clear()
        self._accumulators.clear()

    def _program(self, reads_input: bool) -> Program:
        """Return this rank's operations. With `reads_input`, they read a separate input instead of working in place."""
        if reads_input not in self._programs:
            decision, topology, rank = self.decision, self.transport.topology, self.transport.rank
            between, inside = (
                max(1, nbytes // self._format.dtype.itemsize)
                for nbytes in (decision.segment_nbytes, decision.node_segment_nbytes)
            )
            self._programs[reads_input] = lower(
                self.schedule,
                rank,
                self._chunk_map(),
                [inside if node == topology[rank] else between for node in topology],
                staged=decision.path == STAGED and not decision.signature.codec,  # a codec stages its own messages
                average=self._format.op == "avg",
                reachable=self._reach(),
                reads_input=reads_input,
            )
        return self._programs[reads_input]

    def _chunk_map(self) -> ChunkMap:
        schedule, count = self.schedule, self.decision.signature.count
        chunk_map = ChunkMap.near_equal(schedule, count, count if schedule.input_chunks else 0)
        if self.starts:
            source, target = (tuple(offsets.tolist()) for offsets in self.starts)
            chunk_map = ChunkMap(schedule.chunks, target[-1], starts=target)
            if inputs := schedule.input_chunks:
                chunk_map = replace(chunk_map, input_chunks=inputs, input_count=source[-1], input_starts=source)
        return chunk_map.stretched(self._format.each) if self._format.each > 1 else chunk_map

    def _inbox(self, program: Program, buffer: NDArray, device: Accelerator | None) -> NDArray:
        """Return the scratch buffer for messages, which all plans on `device` share."""
        key = device.identity if device else HOST, program.reads_input
        if self._scratch:
            return self._scratch("messages", program.inbox + program.outbox, buffer.dtype, program.staged)
        if key not in self._inboxes:
            self._inboxes[key] = allocate_scratch(program, buffer.dtype, device)
        return self._inboxes[key]

    def _accumulator(self, device: Accelerator) -> NDArray:
        """Return the wider array in which an average is summed, which all plans on `device` share."""
        key, count = device.identity, self._format.each * self.decision.signature.count
        if key not in self._accumulators:
            if self._scratch:
                self._accumulators[key] = self._scratch("accumulator", count, self._format.dtype, False)
            else:
                self._accumulators[key] = idle(device, count, self._format.dtype)
        return self._accumulators[key]


class PeerMemoryPlans(LoweredPlans):
    """Runs "shared" with kernels that access the other GPUs of the node."""

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return is_shared(decision.signature.algorithm)

    def _reach(self) -> Reach:
        return reach(self.schedule, neighbors(self.transport))

    def _bind_as_is(self, buffer: NDArray, out: NDArray | None, device: Accelerator | None) -> Bound:
        result = buffer if out is None else out
        self.transport.exported.setdefault(self.tag, []).extend((buffer, result))
        program = self._program(out is not None)
        inbox = self._inbox(program, buffer, device)
        return PeerMemoryProgram(program, self.transport, buffer, result, self._format.op, self.tag, inbox)


class MessagePlans(LoweredPlans):
    """Runs any schedule with messages: those of MPI, or CUDA IPC copies on the "peer" path."""

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return True

    def _bind_as_is(self, buffer: NDArray, out: NDArray | None, device: Accelerator | None) -> Bound:
        program = self._program(False)
        source = buffer if self.schedule.input_chunks else None
        return BoundProgram(
            program,
            self._carrier(program, device),
            buffer if out is None else out,
            source=source,
            copy_from=buffer if out is not None and source is None else None,
            op=self._format.op,
            tag=self.tag,
            inbox=self._inbox(program, buffer, device),
            accelerator=device,
        )

    def _carrier(self, program: Program, device: Accelerator | None) -> Transport:
        carrier: Transport = self.transport
        if device and self.decision.path == PEER:
            carrier = IpcTransport(self.transport, device, self.transport.exported.setdefault(self.tag, []))
        if not self.decision.signature.codec:
            return carrier
        starts = [program.chunk_map.start(chunk) for chunk in range(self.schedule.chunks + 1)]
        coded = carrier, codec_of(self.decision.signature.codec), starts
        return DeviceCodedTransport(*coded, device, self.decision.path == STAGED) if device else CodedTransport(*coded)
