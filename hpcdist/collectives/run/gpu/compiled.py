"""Run a `DeviceGraph` on a CUDA GPU with the C interpreter, `kernels/engine/graph.c`."""

from __future__ import annotations

import atexit
import os
from array import array
from collections.abc import Iterable
from struct import pack
from types import SimpleNamespace
from typing import Any

from mpi4py import MPI

from hpcdist.collectives.run.gpu.device_run import DeviceRun
from hpcdist.collectives.run.gpu.graph import BUFFER, INPUT, Node, NodeKind
from hpcdist.collectives.run.host.arguments import CUDA_FAILED, DONE, MPI_FAILED, PENDING, WRONG_LENGTH
from hpcdist.collectives.run.host.executor import PATIENCE_NS
from hpcdist.collectives.run.lifecycle import Loan
from hpcdist.device import driver
from hpcdist.device.buffers import address_of
from hpcdist.kernels import _engine
from hpcdist.kernels.average import average
from hpcdist.kernels.combine import combine_at
from hpcdist.kernels.device import THREADS, cupy_with_gpu, recorded
from hpcdist.transport import TransferError

THREAD_AWAKE_NS = 100_000  # of a wait, after which the thread naps; it naps at once if it has no core to itself

atexit.register(_engine.end_graph_thread)  # the thread must stop before MPI is finalized


class CompiledRun(DeviceRun):
    """Describes the graph to C, in the fields of `kernels/engine/graph.h`. CuPy owns all objects of CUDA."""

    _device: Any  # a `CudaAccelerator`
    _compiled: Any = None

    def connect(self) -> None:
        """See `DeviceRun`."""
        super().connect()
        nodes = self.graph.nodes
        self._kept: list[object] = []  # what C has the addresses of
        shares_core = self._transport.oversubscribed
        with self._streams.compute.made_current():
            self._events: dict[Node, Any] = {node: self._streams.compute.record() for node in nodes if node.has_event}
            settings = SimpleNamespace(
                context=driver.current_context(),
                threads=THREADS,
                itemsize=self._dtype.itemsize,
                lane_count=self.graph.lane_count,
                shares_core=shares_core,
                track=self._spans.track.address if self._spans else 0,
                thread_awake_ns=1 if shares_core or len(os.sched_getaffinity(0)) == 1 else THREAD_AWAKE_NS,
            )
            rows = [self._described(node) for node in nodes]
        self._compiled = _engine.Graph(
            self._transport.engine_arguments(self._tag), driver.graph_functions(), settings, rows
        )
        self._current_stream = cupy_with_gpu().cuda.get_current_stream
        self._own_arrays = self._run_arrays(([self._regions[BUFFER]], self._regions[INPUT]))
        self._has_thread = self._transport.size > 1 and MPI.Query_thread() >= MPI.THREAD_MULTIPLE

    def _words(self, values: Iterable[int]) -> int:
        """Return the address of a list for C, which ends with 0."""
        words = array("Q", [*values, 0])
        self._kept.append(words)
        return words.buffer_info()[0]

    def _described(self, node: Node) -> SimpleNamespace:
        arrays = [self._view(place, node.count) for place in node.places] if node.count else []
        places: list[int] = []
        for (region, start), view in zip(node.places, arrays, strict=False):
            places += region, start if region in (BUFFER, INPUT) else address_of(view)
        row = SimpleNamespace(
            **{name: getattr(node, name) for name in ("kind", "lane", "dependencies", "count", "first", "peer")},
            follows=self._words(self._events[earlier].raw.ptr for earlier in node.follows),
            on_start=self._words(later.number for later in node.on_start),
            on_done=self._words(later.number for later in node.on_done),
            places=self._words(places),
            place_count=len(arrays),
            tag=self._tag_of(node),
            stream=getattr(self._streams, node.stream).raw.ptr if node.stream else 0,
            event=self._events[node].raw.ptr if node.has_event else 0,
            kernel=0,
            blocks=0,
            arguments=0,
            count_argument=0,
            note=node.note,
            announced=node.announced,
            witnessed=self._words(earlier.number for earlier in node.witnessed) if self._spans else 0,
        )
        if node.kind is NodeKind.LAUNCH:
            call = self._call(node, arrays)
            if call.op:
                targets, sources = ([*map(address_of, views)] for views in (call.targets, call.sources))
                op = "sum" if call.op == "avg" else call.op
                result = call.targets[0]
                options = call.factors, call.divisor, call.most_blocks
                launch = recorded(combine_at, op, result.dtype.name, targets, sources, result.size, *options)
            else:
                launch = recorded(average, *arrays, call.divisor)
            assert launch
            self._kept.append(launch)
            row.kernel, row.blocks, row.arguments = launch.for_driver()
            if self.graph.program.reachable:  # its arrays never change, and its kernels may take tables of addresses
                row.place_count = 0
            else:
                assert launch.count_address, "a kernel for changing arrays must take their addresses and a Count"
                row.count_argument = launch.count_address
        return row

    def _run_arrays(self, loan: Loan) -> bytes:
        """Return the C struct `RunArrays`."""
        windows, source = loan
        arrays = pack("QQ", 0 if source is None else source.data.ptr, self._count // len(windows))
        for window in windows:
            arrays += pack("QQ", window.data.ptr, window.size)
        return arrays

    def _begin(self, patience_ns: int = 0) -> None:
        self._arrays = self._run_arrays(self.loan) if self.loan else self._own_arrays
        self._result = self._compiled.begin(self._arrays, self._current_stream(self._device.number).ptr, patience_ns)

    def _run_whole(self) -> None:
        self._begin(PATIENCE_NS)
        if self._result != DONE:
            self._complete()

    def _attempt(self, patience_ns: int = 0) -> bool:
        if self._result == DONE:  # at its start
            return True
        result = self._compiled.resume(patience_ns, 0)
        if result in (DONE, PENDING):
            return bool(result == DONE)
        failure, arrived, expected = self._compiled.failure()
        if result == WRONG_LENGTH:
            raise TransferError.of(arrived, expected, self.graph.nodes[failure].peer)
        if result == CUDA_FAILED:  # the driver and the runtime have the same codes
            raise cupy_with_gpu().cuda.runtime.CUDARuntimeError(failure)
        raise self._transport.error_of(failure) if result == MPI_FAILED else RuntimeError("the plan was freed")

    def _complete(self) -> None:
        while not self._attempt(PATIENCE_NS):
            pass  # Python handles signals here

    def _position(self) -> int:
        return int(self._compiled.position())

    def linger(self, patience_ns: int, awake_ns: int) -> None:
        """See `Bound`."""
        self._compiled.resume(patience_ns, awake_ns)

    def hand_over(self, is_wanted: bool = True) -> bool:
        """See `Bound`."""
        is_handed_over = is_wanted and self._has_thread and self.running
        if self._compiled:
            self._compiled.hand_over(is_handed_over)
        return is_handed_over

    def free(self) -> None:
        """See `Bound`."""
        for handle in self._compiled.abandon() if self._compiled else ():
            self._transport.free_request(handle)
        super().free()
