"""Run a collective on device arrays with a CUDA-aware MPI library's own call, for the algorithm "mpi".

Open MPI reduces device memory only in some of its blocking collectives, and crashes in the nonblocking ones. So each
communicator has a thread that makes the blocking calls, in an order that the ranks agree on.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import pairwise

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.choose.choice import LIBRARY
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.run.library.host import opaque_datatype, thread_for_mpi
from hpcdist.collectives.run.library.start_order import StartOrder
from hpcdist.collectives.run.lifecycle import Bound, in_flight
from hpcdist.collectives.run.plan_executor import PlanExecutor
from hpcdist.collectives.run.stream_order import InputReady
from hpcdist.device import Accelerator, DeviceArray, accelerator_of
from hpcdist.device.accelerator import ScratchMemory, use_rank_gpu
from hpcdist.device.paths import HOST
from hpcdist.device.shared_streams import shared_streams
from hpcdist.mpi.collective_errors import format_rank_messages
from hpcdist.mpi.library import probed_awareness
from hpcdist.schedule.layout import near_equal
from hpcdist.transport.mpi import MpiTransport

Step = Callable[[], object]

_WORKERS: dict[MpiTransport, _Worker] = {}


def why_not_on_device(comm: MPI.Intracomm, collective: str) -> str | None:
    """Return why a CUDA-aware MPI's own `collective` must not get device memory, or None if it may. Collective."""
    awareness = probed_awareness(comm, collective)
    takes = "cannot take" if awareness.aware is False else "is not known to take"
    return None if awareness.aware else f"this MPI's {collective} {takes} device memory ({awareness.source})"


def why_no_device_plan(transport: MpiTransport, collective: str) -> str | None:
    """Return why no further plan on device arrays can use the MPI library, or None if one can. Collective."""
    if problem := why_not_on_device(transport.comm, collective):
        return problem
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        problem = "its calls on device memory need MPI_THREAD_MULTIPLE, and MPI was initialized without it"
    elif transport in _WORKERS:
        problem = _WORKERS[transport].order.why_full()
    problems = transport.exchange(problem, "compare their thread levels")
    return format_rank_messages(problems) or None


class _Worker:
    """The thread that makes a communicator's blocking calls. The constructor is collective."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm.Dup()
        self.order = StartOrder(comm)
        self._thread = thread_for_mpi()

    def submit(self, tag: int, steps: Sequence[Step]) -> Future[None]:
        """Run `steps` in the thread, once `order` finds that all ranks have submitted the plan with `tag`."""
        outcome: Future[None] = Future()

        def run() -> None:
            use_rank_gpu()
            for step in steps:
                step()

        self.order.start(tag, partial(self._thread.submit, run, outcome))
        return outcome

    def close(self) -> None:
        """End the thread and free the communicators, unless a run still needs them."""
        if any(isinstance(run, DeviceLibraryRun) and run.worker is self for run in in_flight()):
            return
        self._thread.close()
        self.order.close()
        self.comm.Free()


class DeviceLibraryPlans(PlanExecutor):
    """Runs the all-reduce, the reduce-scatter and the all-gather with the MPI library's blocking calls."""

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return decision.signature.algorithm == LIBRARY and decision.path != HOST

    def connect(self, buffer: DeviceArray) -> None:
        """Register the tag with the communicator's thread. Collective."""
        transport = self.transport
        if transport not in _WORKERS:
            _WORKERS[transport] = _Worker(transport.comm)
            transport.on_free.append(lambda: _WORKERS.pop(transport).close())
        self._worker = _WORKERS[transport]
        self._worker.order.register(self.tag)

    def bind(self, buffer: DeviceArray, out: DeviceArray | None) -> Bound:
        """See `PlanExecutor`."""
        device = accelerator_of(buffer)
        assert device
        if out is None:
            array = buffer.reshape(-1)
            input_copy = None
        else:  # the library works in place on `out`
            array = out.reshape(-1)
            input_copy = (out, buffer)
        call = self.decision.signature.call
        builders = {"allreduce": self._allreduce, "reduce_scatter": self._reduce_scatter, "allgather": self._allgather}
        steps: list[Step] = []
        if array.size:
            steps = [device.use, *builders[call](array, device)]
        input_ready = InputReady(device, input_copy)
        where = f"rank {self.transport.rank} of {self.transport.size} in MPI's {call} ({array.nbytes} bytes on a GPU)"
        return DeviceLibraryRun(self._worker, self.tag, input_ready, steps, where)

    @property
    def _op(self) -> MPI.Op:
        return getattr(MPI, self.decision.signature.op.upper())

    def _offsets(self, count: int) -> list[int]:
        """Return the offset of each rank's part, followed by `count`."""
        if self.starts:
            input_starts, _ = self.starts
            return input_starts.tolist()
        return near_equal(count, self.transport.size)

    def _allreduce(self, array: DeviceArray, device: Accelerator) -> list[Step]:
        return [partial(self._worker.comm.Allreduce, MPI.IN_PLACE, _typed(array), self._op)]

    def _allgather(self, array: DeviceArray, device: Accelerator) -> list[Step]:
        offsets = self._offsets(array.size)
        counts = np.diff(offsets).tolist()
        displacements = offsets[:-1]
        message = [array.view(np.uint8), (counts, displacements), opaque_datatype(array.dtype.itemsize)]
        return [partial(self._worker.comm.Allgatherv, MPI.IN_PLACE, message)]

    def _reduce_scatter(self, array: DeviceArray, device: Accelerator) -> list[Step]:
        """Pad unequal parts for MPI_Reduce_scatter_block: Open MPI's MPI_Reduce_scatter cannot take device memory."""
        parts = [array[start:stop] for start, stop in pairwise(self._offsets(array.size))]
        longest = max(part.size for part in parts)
        steps: list[Step] = []
        scratch = self._scratch or ScratchMemory(device)
        blocks = array
        if longest * len(parts) != array.size:
            blocks = scratch("padded parts", longest * len(parts), array.dtype, False)
            copies = [(blocks[rank * longest :][: part.size], part) for rank, part in enumerate(parts)]
            steps.append(partial(_copy, device, copies))
        total = scratch("messages", longest, array.dtype, False)
        own_part = parts[self.transport.rank]
        steps.append(partial(self._worker.comm.Reduce_scatter_block, _typed(blocks), _typed(total), self._op))
        steps.append(partial(_copy, device, [(own_part, total[: own_part.size])]))
        return steps


def _typed(array: DeviceArray) -> list[object]:
    """Return mpi4py's buffer specification for `array`."""
    return [array.view(np.uint8), MPI.Datatype.fromcode(array.dtype.char)]


def _copy(device: Accelerator, copies: Sequence[tuple[DeviceArray, DeviceArray]]) -> None:
    """Make each (target, source) copy, and wait, because MPI knows nothing of streams."""
    stream = shared_streams(device).compute
    for target, source in copies:
        stream.copy(target, source)
    stream.record().wait()


class DeviceLibraryRun(Bound):
    """A plan's executor. It hands its steps to the thread once the caller's stream has produced the input."""

    executor = LIBRARY
    outlives_free = True

    def __init__(self, worker: _Worker, tag: int, input_ready: InputReady, steps: list[Step], where: str) -> None:
        self.worker = worker
        self._tag = tag
        self._input_ready = input_ready
        self._steps = steps
        self._where = where
        self._outcome: Future[None] | None = None
        self.requests = []
        super().__init__()

    def _begin(self) -> None:
        self._outcome = None
        self._input_ready.start()

    def _attempt(self) -> bool:
        if self._outcome is None and self._input_ready.test():
            self._outcome = self.worker.submit(self._tag, self._steps)
        self.worker.order.poll()
        if self._outcome is None or not self._outcome.done():
            return False
        self._outcome.result()
        return True

    def _forget(self) -> None:
        self._steps.clear()
        self._input_ready.free()

    def _position(self) -> Hashable:
        return self._outcome is None

    def describe(self) -> str:
        """Return whether this rank waits for its GPU or for the library."""
        if not self.running:
            return f"{self._where} is between two runs"
        awaited = "earlier work on its device" if self._outcome is None else "the other ranks or the MPI library"
        return f"{self._where} waits for {awaited}"
