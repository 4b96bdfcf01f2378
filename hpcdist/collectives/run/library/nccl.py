"""Run an all-reduce of GPU arrays with NCCL, through CuPy's bindings, for the algorithm "nccl".

NCCL wants all ranks to issue the operations of a communicator in one order, from one thread at a time, but plans may
start in any order and on any thread. So a `StartOrder` enqueues them on one stream.

An error or an interrupted wait aborts the NCCL communicator.
"""

from __future__ import annotations

import logging
import time
import warnings
from collections.abc import Hashable, Sequence
from importlib import import_module
from threading import Lock
from typing import Any

from mpi4py import MPI

from hpcdist.algorithms.uses import NCCL_FLOATS, NCCL_INTEGERS
from hpcdist.collectives.choose.choice import NCCL
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.run.library.start_order import StartOrder
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.collectives.run.plan_executor import PlanExecutor
from hpcdist.device import DeviceArray, Event, accelerator_of
from hpcdist.device.local import GpuAssignment, first_shared_gpu
from hpcdist.mpi.collective_errors import Failure, agree, format_rank_messages, on_all
from hpcdist.mpi.world import abort_job
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until

logger = logging.getLogger(__name__)

FAILURE_PATIENCE = 60.0  # seconds for which a rank on which NCCL cannot start waits for the others

_GROUPS: dict[MpiTransport, NcclGroup] = {}
# NCCL's type for each dtype, and how many of those make an element.
NCCL_TYPES = {
    **{name: (name, 1) for name in (*NCCL_FLOATS, *NCCL_INTEGERS)},
    "complex64": ("float32", 2),
    "complex128": ("float64", 2),
}


def bindings() -> Any:
    """Return the module `cupy.cuda.nccl`, or None if CuPy cannot load NCCL."""
    with warnings.catch_warnings(action="ignore"):  # CuPy warns about a missing library, which the caller reports
        module = import_module("cupy.cuda.nccl")
    return module if module.available else None


def why_no_nccl(transport: MpiTransport, gpus: Sequence[GpuAssignment]) -> str | None:
    """Return why the ranks, which use `gpus`, cannot have another plan with NCCL, or None if they can. Collective."""
    if transport.tolerates_failures:
        return "a fault-tolerant job must be able to abandon a collective"
    if shared_gpu := first_shared_gpu(transport.topology, [gpu.taken for gpu in gpus]):
        return f"{shared_gpu}, and NCCL needs one for each"
    group = _GROUPS.get(transport)
    problem = None
    if bindings() is None:
        problem = "CuPy cannot load NCCL; install nvidia-nccl-cu12 or nvidia-nccl-cu13, to match CuPy"
    elif group and group.device.identity != gpus[transport.rank].taken:
        problem = "this communicator uses NCCL on another GPU"
    elif group:
        problem = group.order.why_full()
    problems = transport.exchange(problem, "look for NCCL")
    return format_rank_messages(problems) or None


def group_of(transport: MpiTransport, device: Any) -> NcclGroup:
    """Return the NCCL communicator of the ranks. The first call is collective, and needs `why_no_nccl` to be None."""
    if transport not in _GROUPS:
        _GROUPS[transport] = NcclGroup(transport, device)
        transport.on_free.append(lambda: _GROUPS.pop(transport).close())
    return _GROUPS[transport]


def _join(comm: MPI.Intracomm, unique_id: Any) -> Any:
    """Return this rank's NCCL communicator, or raise the same error on all ranks. Collective over `comm`."""
    try:
        communicator = bindings().NcclCommunicator(comm.size, unique_id, comm.rank)
    except Exception as error:
        _end_job_unless_all_return(comm, error)
        agree(comm, False, Failure.of(error))
        raise
    with watchdog.waiting(f"rank {comm.rank} of {comm.size} waits for all ranks to start NCCL"):
        comm.Ibarrier().Wait()  # matches the barrier in `_end_job_unless_all_return`
    agree(comm, True, "")
    return communicator


def _end_job_unless_all_return(comm: MPI.Intracomm, error: Exception) -> None:
    """Wait for the other ranks after NCCL has failed on this one. Nothing can interrupt those that wait inside NCCL."""
    all_returned = comm.Ibarrier()
    deadline = time.monotonic() + FAILURE_PATIENCE
    wait_until(lambda: all_returned.Test() or time.monotonic() > deadline)
    if not all_returned.Test():
        logger.error(
            "NCCL did not start on rank %d (%s), and other ranks still wait inside it, so the job ends. Run with "
            "NCCL_DEBUG=INFO to see why. To do without NCCL, choose another algorithm, or sweep with --no-library.",
            comm.rank,
            error,
        )
        abort_job(1)


class NcclGroup:
    """An NCCL communicator, and the order of its operations. The constructor is collective.

    Args:
        transport: The ranks, with a GPU each.
        device: This rank's `CudaAccelerator`.

    Attributes:
        order: Enqueues the plans that all ranks have started.
        stream: Runs them.

    Raises:
        AgreedError: On all ranks, if NCCL cannot start. If it then hangs on other ranks, the job ends instead.
    """

    def __init__(self, transport: MpiTransport, device: Any) -> None:
        self.device = device
        self.rank = transport.rank
        self.size = transport.size
        self._nccl = bindings()
        comm = transport.comm
        device.use()

        def create_id_on_rank_0() -> Any:
            return self._nccl.get_unique_id() if comm.rank == 0 else None

        unique_id = on_all(comm, create_id_on_rank_0)
        unique_id = comm.bcast(unique_id)
        self._communicator = _join(comm, unique_id)
        self.stream = device.high_priority_stream()
        self.order = StartOrder(comm)
        self._lock = Lock()
        self._failure = ""

    def enqueue(self, op: str, buffer: DeviceArray, out: DeviceArray, stream: Any, call: str = "allreduce") -> None:
        """Enqueue an all-reduce, reduce-scatter or all-gather on a `CudaStream`.

        All ranks must do so in the same order, while no plan is running.
        """
        type_name, values_per_element = NCCL_TYPES[buffer.dtype.name]
        count = values_per_element * min(buffer.size, out.size)
        arguments = buffer.data.ptr, out.data.ptr, count, getattr(self._nccl, f"NCCL_{type_name.upper()}")
        if call == "allgather":
            self._communicator.allGather(*arguments, stream.raw.ptr)
        else:
            function = self._communicator.allReduce if call == "allreduce" else self._communicator.reduceScatter
            function(*arguments, getattr(self._nccl, f"NCCL_{op.upper()}"), stream.raw.ptr)

    def poll(self) -> None:
        """Enqueue the plans that all ranks have started.

        Raises:
            NcclError: If NCCL reports an error, such as a lost connection.
            RuntimeError: If the communicator has been aborted.
        """
        with self._lock:
            if self._failure:
                raise RuntimeError(f"NCCL was aborted after {self._failure}")
            self._communicator.check_async_error()
            self.order.poll()

    def abort(self, error: BaseException) -> None:
        """End the kernels, which might otherwise wait for ever, because of `error`. No plan can run afterwards."""
        with self._lock:
            self._failure = self._failure or repr(error)
            self._communicator.abort()

    def close(self) -> None:
        """Free the communicators. Collective."""
        self._communicator.destroy()
        self.order.close()


class NcclPlans(PlanExecutor):
    """Runs plans with NCCL's all-reduce, at their place in an `NcclGroup`."""

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return decision.signature.algorithm == NCCL

    def connect(self, buffer: DeviceArray) -> None:
        """Register the tag with the group. Collective."""
        self._group = group_of(self.transport, accelerator_of(buffer))
        self._group.order.register(self.tag)

    def bind(self, buffer: DeviceArray, out: DeviceArray | None) -> NcclRun:
        """See `PlanExecutor`."""
        result = buffer if out is None else out
        return NcclRun(self._group, self.tag, self.decision.signature.op, buffer, result)


class NcclRun(Bound):
    """A plan's executor. It starts after the work on the caller's current stream, and completes with NCCL's kernel."""

    executor = NCCL

    def __init__(self, group: NcclGroup, tag: int, op: str, buffer: DeviceArray, out: DeviceArray) -> None:
        self._group = group
        self._tag = tag
        self._arguments: tuple[Any, ...] = op, buffer, out
        self._where = f"rank {group.rank} of {group.size} in ncclAllReduce"
        self._details = f"{op}, {buffer.dtype}, {buffer.nbytes} bytes"
        self._input_ready: Event
        self._finished: Event | None = None
        self.requests = []
        super().__init__()

    def _begin(self) -> None:
        self._input_ready = self._group.device.current().record()
        self._finished = None
        self._group.order.start(self._tag, self._enqueue)

    def _enqueue(self) -> None:
        """Enqueue the all-reduce on the group's stream. The thread that polls another plan may call this."""
        stream = self._group.stream
        stream.follow(self._input_ready)
        op, buffer, out = self._arguments
        self._group.enqueue(op, buffer, out, stream)
        self._finished = stream.record()

    def _attempt(self) -> bool:
        self._group.poll()
        return self._finished is not None and self._finished.done()

    def _fail(self, error: BaseException) -> None:
        self._group.abort(error)
        super()._fail(error)

    def _forget(self) -> None:
        self._arguments = ()

    def _position(self) -> Hashable:
        return self._finished is None

    def describe(self) -> str:
        """Return whether this rank waits for the other ranks or for the GPU."""
        if not self.running:
            return f"{self._where} ({self._details}) is between two runs"
        awaited = "the other ranks to start it" if self._finished is None else "NCCL's kernel"
        return f"{self._where} ({self._details}, run {self._run}): waits for {awaited}"
