"""Run a collective on host arrays with the MPI library's own call, for the algorithm "mpi".

hpcdist lets each rank choose whether it works in place, but MPI wants MPI_IN_PLACE on all ranks or on none. So each
collective uses one fixed form of its MPI call, with local copies before or after it.

A plan is often the baseline of a comparison, so it must be no slower than the blocking call. Libraries tune their
nonblocking collectives far less: Open MPI's all-reduce and reduce-scatter mostly send whole arrays along a binomial
tree. So a plan makes the blocking call, unless `is_as_fast_nonblocking` knows better.

A blocking call spins until all ranks have arrived. So the thread of a started plan first sleeps until an MPI_Ibarrier
is complete. A rank that waits for the plan joins that barrier too, but makes its call at once, and loses no latency.
Sweeps, and optimizers that do not overlap, omit the barrier. Without MPI_THREAD_MULTIPLE, all plans are nonblocking.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future
from functools import cache, cached_property, partial
from threading import Event
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.algorithms.table import LIBRARY, MAX_LIBRARY_PLANS
from hpcdist.collectives.agree.arguments import ValidCall
from hpcdist.collectives.agree.signature import REDUCING
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.run.lifecycle import Bound, in_flight
from hpcdist.collectives.run.plan_executor import PlanExecutor, SetUp
from hpcdist.device.buffers import is_read_only
from hpcdist.device.paths import HOST
from hpcdist.mpi import cvars
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util.call_thread import CallThread

MAX_COMMUNICATORS = MAX_LIBRARY_PLANS
# Open MPI's MPI_Iallreduce runs Rabenseifner's algorithm from these limits on, and only with a send buffer.
OPEN_MPI_LEAST_RANKS = 4
OPEN_MPI_LEAST_NBYTES = 1 << 16
MOST_EAGER_NBYTES = 1 << 16  # up to here, a sender may not have to wait for a late receiver

# Indices into `ValidCall.starts`.
_INPUT = 0
_OUTPUT = 1


@cache
def opaque_datatype(itemsize: int) -> MPI.Datatype:
    """Return a datatype for elements that are only moved."""
    predefined = {1: MPI.BYTE, 2: MPI.UINT16_T, 4: MPI.UINT32_T, 8: MPI.UINT64_T}
    if itemsize in predefined:
        return predefined[itemsize]
    return MPI.BYTE.Create_contiguous(itemsize).Commit()


def needs_send_buffer(ranks: int, nbytes: int) -> bool:
    """Return whether the library's MPI_Iallreduce has a better algorithm with a send buffer than in place."""
    vendor, _ = MPI.get_vendor()
    return vendor == "Open MPI" and ranks >= OPEN_MPI_LEAST_RANKS and nbytes >= OPEN_MPI_LEAST_NBYTES


def is_as_fast_nonblocking(collective: str, topology: Sequence[int], nbytes: int) -> bool:
    """Return whether the nonblocking collective is known to match the blocking one. It overlaps at a lower cost."""
    if collective in (
        "bcast",
        "scatter",
        "gather",
        "reduce",
    ):  # the blocking call's barrier would make the senders wait
        return nbytes <= MOST_EAGER_NBYTES
    if collective != "allreduce":
        return collective == "allgather" and len(set(topology)) == 1
    vendor, _ = MPI.get_vendor()
    has_one_rank_per_node = len(set(topology)) == len(topology)  # only Open MPI's blocking call uses the levels
    return vendor == "MPICH" or (has_one_rank_per_node and needs_send_buffer(len(topology), nbytes))


def _copy(pairs: list[tuple[NDArray, NDArray]]) -> None:
    for target, source in pairs:
        np.copyto(target.view(np.uint8), source.view(np.uint8))  # does nothing if both are the same memory


class LibraryCall:
    """The MPI call for the arrays of a `ValidCall`. Creating it may allocate temporaries, but does not communicate.

    Attributes:
        name: The blocking method of the communicator, such as "Allgatherv".
    """

    def __init__(self, comm: MPI.Intracomm, call: ValidCall, is_nonblocking: bool = False) -> None:
        self._comm = comm
        self._call = call
        self._is_nonblocking = is_nonblocking
        self._before: list[tuple[NDArray, NDArray]] = []  # copies, as (target, source)
        self._after: list[tuple[NDArray, NDArray]] = []
        self._is_even = not call.starts and call.count % comm.size == 0
        reduces = call.collective in REDUCING
        if reduces:
            self._datatype = MPI.Datatype.fromcode(call.dtype.char)
        else:
            self._datatype = opaque_datatype(call.dtype.itemsize)
        source = call.source
        if is_read_only(source) and call.collective not in ("allreduce", "allgather"):  # these send from the target
            source = self._temporary_input(source)
        describe_call = self._reduction if reduces else self._movement
        self.name, *self._arguments = describe_call(source, call.target)

    def __call__(self) -> None:
        """Run the blocking collective."""
        _copy(self._before)
        getattr(self._comm, self.name)(*self._arguments)
        _copy(self._after)

    def start(self) -> MPI.Request:
        """Start the nonblocking collective. Call `finish` when the request is complete."""
        _copy(self._before)
        request: MPI.Request = getattr(self._comm, f"I{self.name.lower()}")(*self._arguments)
        return request

    def finish(self) -> None:
        """Deliver the result of the nonblocking collective."""
        _copy(self._after)

    def _temporary_input(self, source: NDArray) -> NDArray:
        """Return an aligned, writable array into which `source` is copied before each run."""
        temporary = np.empty_like(source)
        self._before.append((temporary, source))
        return temporary

    def _temporary_output(self, target: NDArray) -> NDArray:
        """Return an aligned array that is copied into `target` after each run."""
        temporary = np.empty_like(target)
        self._after.append((target, temporary))
        return temporary

    def _reduction(self, source: Any, target: Any) -> tuple[Any, ...]:
        """Return the method's name and arguments. MPI computes on aligned arrays that do not overlap."""
        call = self._call
        op = getattr(MPI, call.op.upper())
        is_allreduce = call.collective == "allreduce"
        if target is not None:
            overlaps = not is_allreduce and np.may_share_memory(source, target)
            if overlaps or not target.flags.aligned:
                target = self._temporary_output(target)
        if is_allreduce and self._is_nonblocking and needs_send_buffer(self._comm.size, source.nbytes):
            if is_read_only(source) or not source.flags.aligned or np.may_share_memory(source, target):
                source = self._temporary_input(source)
            return "Allreduce", self._whole(source), self._whole(target), op
        if is_allreduce:
            self._before.append((target, source))
            return "Allreduce", MPI.IN_PLACE, self._whole(target), op
        if not source.flags.aligned:
            source = self._temporary_input(source)
        if call.collective == "reduce":
            recvbuf = None if target is None else self._whole(target)
            return "Reduce", self._whole(source), recvbuf, op, call.root
        if self._is_even:
            return "Reduce_scatter_block", self._parts(source), self._whole(target), op
        counts = np.diff(self._starts(_INPUT)).tolist()
        return "Reduce_scatter", self._whole(source), self._whole(target), counts, op

    def _movement(self, source: Any, target: Any) -> tuple[Any, ...]:
        """Return the method's name and arguments for a collective that does not reduce."""
        call = self._call
        root = call.root
        is_root = root == self._comm.rank
        name = call.collective.capitalize()
        if not self._is_even:
            name += "v"
        match call.collective:
            case "bcast" if is_root:
                if target is not None:
                    self._after.append((target, source))
                return "Bcast", self._whole(source), root
            case "bcast":
                return "Bcast", self._whole(target), root
            case "alltoall":
                return name, self._parts(source), self._parts(target, _OUTPUT)
            case "scatter" if is_root:
                if target is not None:
                    own_part = source[call.target_first : call.target_first + target.size]
                    self._after.append((target, own_part))
                return name, self._parts(source), MPI.IN_PLACE, root
            case "scatter":
                return name, None, self._whole(target), root
            case "gather" if not is_root:
                return name, self._whole(source), None, root
            case _:  # an all-gather, or the root of a gather
                own_part = target[call.source_first : call.source_first + source.size]
                self._before.append((own_part, source))
                if call.collective == "gather":
                    return name, MPI.IN_PLACE, self._parts(target), root
                return name, MPI.IN_PLACE, self._parts(target)

    def _starts(self, side: int) -> NDArray[np.int64]:
        """Return the chunk offsets of the `_INPUT` or the `_OUTPUT`, followed by the total."""
        call = self._call
        if call.starts:
            return call.starts[side]
        size = self._comm.size
        return np.arange(size + 1) * call.count // size

    def _whole(self, array: NDArray) -> list[Any]:
        return [array.view(np.uint8), array.size, self._datatype]

    def _parts(self, array: NDArray, side: int = _INPUT) -> list[Any]:
        """Return the buffer specification of an array that has one chunk per rank."""
        if self._is_even:
            return [array.view(np.uint8), array.size // self._comm.size, self._datatype]
        starts = self._starts(side)
        return [array.view(np.uint8), (np.diff(starts).tolist(), starts[:-1].tolist()), self._datatype]


def thread_for_mpi() -> CallThread:
    """Start a thread for blocking MPI calls."""
    return CallThread("hpcdist MPI calls")


class _ThreadOnDemand:
    """A thread for blocking MPI calls that starts when it is first needed, and ends with this object."""

    @cached_property
    def thread(self) -> CallThread:
        thread = thread_for_mpi()
        weakref.finalize(self, thread.close).atexit = False
        return thread


class _LibraryBound(Bound):
    """Base class of the plan executors that make the call `function` of the MPI library."""

    executor = LIBRARY
    outlives_free = True

    def __init__(self, comm: MPI.Intracomm, call: ValidCall, function: str) -> None:
        self.comm = comm
        self._where = f"rank {comm.rank} of {comm.size} in {function} ({call.count} elements of {call.dtype})"
        self.requests = []
        super().__init__()

    def _position(self) -> Hashable:
        return 0  # MPI does not report how far a collective has advanced

    def describe(self) -> str:
        """Return the MPI call that this rank is waiting for."""
        state = "waits for the MPI library" if self.running else "is between two runs"
        return f"{self._where} {state}"


class LibraryRun(_LibraryBound):
    """A plan's executor that runs the nonblocking collective, so that some ranks may block while others poll."""

    def __init__(self, comm: MPI.Intracomm, call: ValidCall) -> None:
        """Bind `call`. No other collective may be in flight on `comm` while this one runs."""
        prepared = LibraryCall(comm, call, is_nonblocking=True)
        self._start: Callable[[], MPI.Request] = prepared.start
        self._finish: Callable[[], object] = prepared.finish
        self._request = MPI.REQUEST_NULL
        super().__init__(comm, call, f"MPI_I{prepared.name.lower()}")

    def _begin(self) -> None:
        self._request = self._start()

    def _attempt(self) -> bool:
        is_complete = self._request.Test()
        if is_complete:
            self._finish()
        return is_complete

    def _complete(self) -> None:
        self._request.Wait()
        self._finish()

    def _forget(self) -> None:
        # The bound methods of the `LibraryCall` would keep the arrays alive.
        self._start = MPI.Request
        self._finish = lambda: None


class BlockingLibraryRun(_LibraryBound):
    """A plan's executor that makes the blocking call: in the caller's thread, or after `start` in another."""

    def __init__(self, comm: MPI.Intracomm, call: ValidCall) -> None:
        """Bind `call`. No other collective may be in flight on `comm` while this one runs."""
        prepared = LibraryCall(comm, call)
        self._call: Callable[[], object] = prepared
        self._background = _ThreadOnDemand()
        self._has_barrier = True
        self._is_awaited = Event()
        super().__init__(comm, call, f"MPI_{prepared.name}")

    def expect_only_calls(self) -> None:
        """Leave out the barrier. All ranks must do this, or none, and must then never start the plan."""
        self._has_barrier = False

    def share_thread_of(self, other: BlockingLibraryRun) -> None:
        """Use the thread of `other`. All ranks must then start the two in the same order."""
        self._background = other._background

    def _run_whole(self, thread: CallThread | None = None) -> None:
        if not self._has_barrier:
            self._call()
            return
        barrier = self.comm.Ibarrier()
        if thread:
            thread.poll(barrier.Test, self._is_awaited)
        self._call()
        barrier.Wait()

    def _begin(self) -> None:
        thread = self._background.thread
        self._outcome: Future[None] = Future()
        self._is_awaited.clear()
        thread.submit(partial(self._run_whole, thread), self._outcome)

    def _attempt(self) -> bool:
        if not self._outcome.done():
            time.sleep(0)  # a caller that polls must let the thread take the GIL
            return False
        self._outcome.result()
        return True

    def _complete(self) -> None:
        if self._outcome.cancel():  # the thread has not woken up yet
            self._run_whole()
        else:
            self._is_awaited.set()
            self._outcome.result()

    def _forget(self) -> None:
        self._call = lambda: None
        self._background = _ThreadOnDemand()  # the last plan to do this ends the thread


# MPI matches the collectives of a communicator in the order of their starts, and plans may start in any order.
# So each plan has a duplicate. It is reserved with the plan's tag, which all ranks take and release together.
_DUPLICATES: dict[MpiTransport, dict[int, MPI.Intracomm]] = {}


def _released(transport: MpiTransport) -> list[int]:
    """Return the tags whose duplicates no rank uses any more."""
    return sorted(_DUPLICATES.get(transport, {}).keys() & set(transport.free_tags))


def why_no_plan(transport: MpiTransport) -> str | None:
    """Return why no further plan can use the MPI library, or None if one can. All ranks get the same answer."""
    is_full = len(_DUPLICATES.get(transport, ())) >= MAX_COMMUNICATORS and not _released(transport)
    return f"{MAX_COMMUNICATORS} plans of this communicator use it already" if is_full else None


def _free_duplicates(transport: MpiTransport) -> None:
    in_use = [run.comm for run in in_flight() if isinstance(run, _LibraryBound)]
    for comm in _DUPLICATES.pop(transport).values():
        if comm not in in_use:
            comm.Free()


class LibraryPlans(PlanExecutor):
    """Runs plans with the MPI library's collectives."""

    def __init__(self, set_up: SetUp) -> None:
        """Reserve a duplicate of the transport's communicator until the tag is released. Collective."""
        super().__init__(set_up)
        transport = self.transport
        tag = self.tag
        if transport not in _DUPLICATES:
            transport.on_free.append(partial(_free_duplicates, transport))
        duplicates = _DUPLICATES.setdefault(transport, {})
        if tag not in duplicates:
            if released := _released(transport):
                duplicates[tag] = duplicates.pop(released[0])
            else:
                duplicates[tag] = transport.comm.Dup()
        self._comm = duplicates[tag]
        # This also lets the library set up its subcommunicators now, and not in several threads at once.
        answers = np.array([MPI.Query_thread() < MPI.THREAD_MULTIPLE, cvars.is_tuned()], np.int32)
        self._comm.Allreduce(MPI.IN_PLACE, answers, MPI.MAX)
        lacks_threads, is_tuned = answers.tolist()
        signature = self.decision.signature
        # The nonblocking calls ignore the user's tuning.
        is_faster = is_tuned or not is_as_fast_nonblocking(signature.call, transport.topology, signature.nbytes)
        self._blocks = is_faster and not lacks_threads

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return decision.signature.algorithm == LIBRARY and decision.path == HOST

    def bind(self, buffer: NDArray, out: NDArray | None) -> Bound:
        """See `PlanExecutor`."""
        run = BlockingLibraryRun if self._blocks else LibraryRun
        return run(self._comm, self._host_call(buffer, out))
