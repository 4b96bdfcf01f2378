"""Plans whose programs list every operation for one element count: on device arrays, and with codecs."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from hpcdist.algorithms import ONE_KERNEL
from hpcdist.codecs import codec_of
from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.agree.signature import AccumulatorFormat, accumulator_format
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.run.averaged import Averaged
from hpcdist.collectives.run.bind import BoundProgram, scratch_array
from hpcdist.collectives.run.gpu.check import check_once, interpreter_class, peer_blocks, setting
from hpcdist.collectives.run.gpu.graph import DeviceGraph
from hpcdist.collectives.run.gpu.one_kernel import OneKernel, OneKernelProgram
from hpcdist.collectives.run.gpu.peer_access import neighbors
from hpcdist.collectives.run.host.programs import sizes_for
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.collectives.run.plan_executor import PlanExecutor, SetUp
from hpcdist.device import Accelerator, accelerator_of
from hpcdist.device.paths import HOST, PEER_SUM, STAGED
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.schedule.averages import FusedScaling
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from hpcdist.schedule.program import Program
from hpcdist.schedule.reach import Reach, reach
from hpcdist.transport import Transport
from hpcdist.transport.coded import CodedTransport
from hpcdist.transport.coded_device import DeviceCodedTransport
from hpcdist.transport.cuda_ipc import IpcTransport

# Between nodes, "shared" reduces and gathers a rank's share in pieces, so that the network works in the meantime.
MOST_PIECES = 8
SMALLEST_PIECE = 1 << 20  # bytes; NVLink moves that in about the time of a launch
VECTOR = 16  # bytes of a kernel's widest loads, which need operands with the same alignment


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
        result = buffer if out is None else out
        return OneKernelProgram(
            self._kernel, self.decision.signature.op, buffer, result, waits=not self.decision.is_explicit
        )

    def forget_memory(self) -> None:
        """See `PlanExecutor`."""
        self._kernel = None


class LoweredPlans(PlanExecutor):
    """Runs any schedule as a program of `schedule.lower`. Holds the scratch memory, and wraps an average."""

    def __init__(self, set_up: SetUp) -> None:
        super().__init__(set_up)
        signature = self.decision.signature
        self._is_shared = is_shared(signature.algorithm)
        self._format = accumulator_format(HOST_DTYPES[signature.dtype], signature.op, self._averages_in_registers())
        self._arrays: dict[tuple[str, str, int], NDArray] = {}  # scratch memory, by device, purpose and length

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return True

    def connect(self, buffer: NDArray) -> None:
        """Check the compiled interpreter, if the plans are device graphs. Collective."""
        if (device := accelerator_of(buffer)) and not self.decision.signature.codec:
            check_once(self, device)

    def _averages_in_registers(self) -> bool:
        """Return whether one kernel scales, adds and divides all terms of an element."""
        is_one_node = 1 < len(self._reach.ranks) == self.transport.size
        is_one_pass = self._reach.at_once and self._reach.adds_inputs and not self._reach.boxed
        return is_one_node and is_one_pass and self._scaling() is FusedScaling.IN_SUMS

    @cached_property
    def _reach(self) -> Reach:
        """The ranks whose memory this rank's kernels access directly."""
        return reach(self.schedule, neighbors(self.transport), meet_first=True) if self._is_shared else Reach()

    def _piece(self) -> int:
        """Return the most elements of an operation on those ranks' memory, or 0 for no limit."""
        node_size = len(neighbors(self.transport))
        if not self._is_shared or node_size == self.transport.size:
            return 0
        share = self._format.each * self.decision.signature.count / node_size
        return max(math.ceil(share / MOST_PIECES), SMALLEST_PIECE // self._format.dtype.itemsize)

    def _staged_peers(self) -> list[bool]:
        """Return for each rank whether messages to and from it pass through host memory."""
        decision = self.decision
        node = neighbors(self.transport)
        return [(decision.node_path if rank in node else decision.path) == STAGED for rank in range(self.schedule.size)]

    def bind(self, buffer: NDArray, out: NDArray | None) -> Bound:
        """See `PlanExecutor`."""
        signature = self.decision.signature
        device = accelerator_of(buffer)
        input_format = AccumulatorFormat(1, HOST_DTYPES[signature.dtype], signature.op)
        if self._format == input_format:
            return self._bind_as_is(buffer, out, device)
        assert device  # codecs need no accumulator
        accumulator = self._array("accumulator", self._format.each * signature.count, self._format.dtype, device)
        reduction = self._bind_as_is(accumulator, None, device)
        result = buffer if out is None else out
        return Averaged(reduction, accumulator, buffer, result, self.transport.size, device)

    def forget_memory(self) -> None:
        """See `PlanExecutor`."""
        self._arrays.clear()

    def _lowered(self, reads_input: bool) -> Program:
        """Return this rank's operations. With `reads_input`, they read a separate input instead of working in place."""
        decision = self.decision
        itemsize = self._format.dtype.itemsize
        segments = sizes_for(self.transport, decision, decision.signature.count, itemsize).segments
        staged = False if decision.signature.codec else self._staged_peers()  # a codec stages its own messages
        return lower(
            self.schedule,
            self.transport.rank,
            self._chunk_map(),
            segments,
            staged=staged,
            average=self._format.op == "avg",
            reachable=self._reach,
            reads_input=reads_input,
            piece=self._piece(),
            alignment=max(1, VECTOR // itemsize),
            scaling=self._scaling(),
        )

    def _scaling(self) -> FusedScaling:
        if self.decision.signature.codec:
            return FusedScaling.SEPARATE
        return FusedScaling.IN_SUMS if self._is_shared else FusedScaling.AT_RECEIVERS

    def _chunk_map(self) -> ChunkMap:
        """Return the offsets of the chunks, in elements of the accumulator's dtype."""
        schedule = self.schedule
        count = self.decision.signature.count
        input_count = count if schedule.input_chunks else 0
        chunk_map = ChunkMap.near_equal(schedule, count, input_count)
        if self.starts:
            input_starts, output_starts = (tuple(offsets.tolist()) for offsets in self.starts)
            chunk_map = ChunkMap(schedule.chunks, output_starts[-1], starts=output_starts)
            if schedule.input_chunks:
                chunk_map = replace(
                    chunk_map,
                    input_chunks=schedule.input_chunks,
                    input_count=input_starts[-1],
                    input_starts=input_starts,
                )
        if self._format.each > 1:
            return chunk_map.stretched(self._format.each)
        return chunk_map

    def _array(
        self, purpose: str, count: int, dtype: np.dtype, device: Accelerator | None, pinned: bool = False
    ) -> NDArray:
        """Return the scratch array for `purpose`, which all plans on `device` share."""
        if self._scratch:
            return self._scratch(purpose, count, dtype, pinned)
        location = device.identity if device else HOST
        key = (location, purpose, count)
        if key not in self._arrays:
            self._arrays[key] = scratch_array(count, dtype, device, pinned)
        return self._arrays[key]

    def _bind_as_is(self, buffer: NDArray, out: NDArray | None, device: Accelerator | None) -> Bound:
        """Bind arrays that need no conversion to a wider dtype."""
        decision = self.decision
        program = self._lowered(self._is_shared and out is not None and decision.signature.call == "allreduce")
        result = buffer if out is None else out
        source = None if out is None else buffer
        inbox = self._array("messages", program.inbox + program.outbox, buffer.dtype, device, pinned=program.staged)
        op = self._format.op
        if device is None or decision.signature.codec:  # `HostPlans` takes host arrays without a codec
            transport = self._message_transport(program, device)
            return BoundProgram(
                program, transport, result, copy_from=source, op=op, tag=self.tag, inbox=inbox, accelerator=device
            )
        mapped_peers = neighbors(self.transport) if decision.maps_peer_memory else ()
        copies_input = out is not None and not program.chunk_map.input_chunks  # an all-to-all reads its input
        graph = DeviceGraph(program, mapped_peers, copies_input, sums_read_peers=setting(PEER_SUM) != "copy")
        if not decision.is_blocking:
            graph.bound_grids(peer_blocks())
        regions = result, source, inbox, self._array("unstaged messages", program.device_inbox, buffer.dtype, device)
        interpreter = interpreter_class(self.transport, decision)
        return interpreter(graph, self.transport, self.tag, device, op, regions)

    def _message_transport(self, program: Program, device: Accelerator | None) -> Transport:
        """Return the MPI transport, wrapped for the codec, and for CUDA IPC if the decision uses it."""
        transport: Transport = self.transport
        if device and self.decision.maps_peer_memory:
            exported = self.transport.exported.setdefault(self.tag, [])
            transport = IpcTransport(self.transport, device, exported)
        starts = [program.chunk_map.start(chunk) for chunk in range(self.schedule.chunks + 1)]
        codec = codec_of(self.decision.signature.codec)
        if device:
            return DeviceCodedTransport(transport, codec, starts, device, self._staged_peers())
        return CodedTransport(transport, codec, starts)
