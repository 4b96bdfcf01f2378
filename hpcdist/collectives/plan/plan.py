"""Plans: persistent collectives that are bound to their buffers once and run many times."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Self, cast

from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.algorithms import ONE_KERNEL
from hpcdist.algorithms.table import Trait, family_of
from hpcdist.collectives.choose.decision import Decision, chosen_schedule
from hpcdist.collectives.run.ending import complete_runs_at_exit
from hpcdist.collectives.run.host.plans import HostPlans
from hpcdist.collectives.run.library.host import LibraryPlans
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.collectives.run.plan_executor import PlanExecutor, Scratch, SetUp
from hpcdist.collectives.run.progress_thread import AUTO, PROGRESS, BackgroundRun
from hpcdist.device import accelerator_of
from hpcdist.device.accelerator import trim
from hpcdist.device.buffers import address_of
from hpcdist.device.ipc_handles import SEEN_BY_MPI
from hpcdist.device.paths import AWARE
from hpcdist.errors import AgreedError
from hpcdist.kernels.extension import ENGINE, load
from hpcdist.mpi.collective_errors import on_all, on_all_through, raise_together
from hpcdist.schedule.ir import Schedule
from hpcdist.transport import PersistentRequest
from hpcdist.transport.mpi import MpiTransport
from hpcdist.transport.shared_memory import memory_of
from hpcdist.util.recorder import CallSpans
from hpcdist.util.watchdog import Need

if TYPE_CHECKING:
    from hpcdist.collectives.run.bind import BoundProgram
    from hpcdist.transport.coded import CodedTransport

Wrapper = Callable[[Bound], Bound]
CACHED_BUFFERS = 4  # arrays that stay bound for each cached collective


def executors() -> Iterator[type[PlanExecutor]]:
    """Yield the ways to run a plan, in order of preference. The less common ones are imported when reached."""
    yield from (LibraryPlans, HostPlans)
    from hpcdist.collectives.run.explicit.function import ExplicitPlans

    yield ExplicitPlans
    from hpcdist.collectives.run.gpu.plans import LoweredPlans, OneKernelPlans
    from hpcdist.collectives.run.library.gpu import DeviceLibraryPlans
    from hpcdist.collectives.run.library.nccl import NcclPlans

    yield from (DeviceLibraryPlans, NcclPlans, OneKernelPlans, LoweredPlans)


class Plan:
    """A persistent collective bound to its buffers, created by `hpcdist.plan`.

    Call the plan to run it blocking. For a non-blocking run, call `start`, then `test` or `wait`, and do not access
    the buffers until the run completes. A `with` statement closes the plan, unless its block raises.

    Dropping the last reference also frees a plan, without waiting for the other ranks.

    If the program ends or calls `MPI.Finalize` with started plans, hpcdist completes them first. It waits for ranks
    that are still in their programs, for at most HPCDIST_TIMEOUT. Once all have ended, it drops a run that is not
    complete after 5 s plus 0.1 s per MB. If a thread is then still in a call of MPI, the job aborts with a message.

    Attributes:
        algorithm: Name of the chosen algorithm; never "auto".
        segment_nbytes: Segment size in bytes; applies to inter-node messages if there are several nodes.
        topology: Node number of each rank, as passed to the algorithm.
        accelerator: Device that holds the buffers, or None for host memory.
        why: Human-readable reason for the choice of algorithm.
        schedule: The schedule that the plan executes.
        executor: Name of the executor: "python", "compiled", "mpi", "nccl", "gpu_streams" or "gpu_peer_memory", or on
            a single node also "bounce_buffers" or "gpu_one_kernel".
        in_shared_memory: Whether any of this rank's arrays was allocated by `hpcdist.empty`.
        path: Data path: "host" for NumPy arrays, otherwise "staged", "aware" or "peer". On several nodes, it is the
            path between them.
        node_path: Data path between the ranks of a node.
        why_path: Human-readable reason for the choice of path.
    """

    def __init__(
        self, collective: Collective, buffer: NDArray, out: NDArray | None, wrap: Wrapper | None = None
    ) -> None:
        """Bind `collective` to this rank's arrays. Use `hpcdist.plan` instead of calling this directly."""
        self.collective = collective
        self.key = addresses_of(buffer, out)
        self.last_call = 0  # sequence number of the last blocking call that ran this plan, for LRU eviction
        decision = collective.decision
        self.algorithm = decision.signature.algorithm
        self.segment_nbytes = decision.segment_nbytes
        self.topology: Sequence[int] = decision.topology
        self.why = decision.why
        self.why_path = decision.why_path
        self.path = decision.path
        self.node_path = decision.node_path
        self.schedule = collective.schedule
        self.accelerator = accelerator_of(buffer)
        if self.accelerator is None:
            self.accelerator = accelerator_of(out)
        self.in_shared_memory = any(map(memory_of, (buffer, out)))
        self.unwrapped = collective.bound(buffer, out)
        self.unwrapped.spins = self.accelerator is not None and not collective.transport.oversubscribed
        self.bound = wrap(self.unwrapped) if wrap else self.unwrapped
        self.bound.spins = self.unwrapped.spins
        self.executor = self.bound.executor
        nbytes = max(array.nbytes for array in (buffer, out) if array is not None)
        ranks = collective.transport.watched_ranks
        self.bound.needed = Need(f"plan {collective.tag}", ranks, nbytes, on_device=bool(self.accelerator))
        if track := collective.transport.track(collective.tag):
            ends_with_result = self.bound.is_graph or not self.accelerator
            synchronizes = ends_with_result and decision.signature.call == "allreduce"
            spans = CallSpans(track, decision.title, nbytes, synchronizes)
            only_enqueues = self.algorithm == ONE_KERNEL and decision.is_explicit
            if self.accelerator and not only_enqueues:
                from hpcdist.device.kernel_spans import record_input

                spans.record_input = partial(record_input, self.accelerator)
            self.bound.record_with(spans)
        self._shortcut = self.bound.shortcut()
        self._tensors: list[tuple[Any, int]] = []  # with their addresses
        self._background = BackgroundRun(
            self.bound, self.topology, self.accelerator, len(self.schedule.steps), self.payload
        )
        tag = None if collective.identity else collective.tag  # the plans of a blocking call share its tag
        self._dropping = weakref.finalize(self.bound, drop, collective.transport, tag, self.bound.requests)
        self._dropping.atexit = False
        self._closed = False
        complete_runs_at_exit()
        open_plans(collective.transport).add(self)

    def _follow_tensors(self, *arguments: Any) -> None:
        """Refuse a run if one of PyTorch's tensors among the plan's `arguments` has got other memory."""
        self._tensors = [(each, each.data_ptr()) for each in arguments if hasattr(each, "data_ptr")]
        if self._tensors:
            self._shortcut = partial(_run_if_unmoved, self._tensors, self._shortcut)

    def __call__(self) -> None:
        """Run the collective and block until the result is ready. All ranks must run the plan.

        With algorithm="one_kernel" it returns at once, and the result is ready for later work on the current stream.
        """
        self._shortcut()

    if not TYPE_CHECKING and (_extension := load(ENGINE).module):  # `plan()` then needs no Python frame
        __call__ = _extension.Forward(__call__, "_shortcut")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        if kind is None:  # closing is collective, and only this rank may have raised
            self.close()

    def start(self, progress: str = AUTO) -> None:
        """Start the collective without blocking. Complete it with `test` or `wait`.

        Args:
            progress: How the run makes progress. "calls": only inside your calls to `test` and `wait`. "thread": a
                background thread advances it, for GPU arrays without the GIL, and your next `test` or `wait` raises
                any error from that thread. "auto": "thread" if MPI supports threads, and the arrays are on a GPU or the
                ranks span several nodes; otherwise "calls".

        Raises:
            ValueError: If `progress` has any other value.
            RuntimeError: If the plan is running or closed, or if `progress` is "thread" and MPI was initialized
                without MPI_THREAD_MULTIPLE.
        """
        if self._tensors:
            _require_unmoved(self._tensors)
        self._background.start(progress)

    def test(self) -> bool:
        """Make as much progress as possible without blocking.

        Returns:
            True if the collective has completed or was not started.
        """
        return self._background.test()

    @property
    def in_background(self) -> bool:
        """Whether the background progress thread is currently driving this plan's collective."""
        return self._background.in_background

    def detach_progress(self) -> None:
        """Detach this plan from the progress thread; the caller must then call `test` or `wait`.

        Use this when the caller has no more computation to overlap and only polls several plans.
        """
        self._background.detach_progress()

    def wait(self) -> None:
        """Block until the collective started by `start` is complete."""
        self._background.wait()

    @property
    def running(self) -> bool:
        """Whether the collective has started and not yet completed. Stays true after a failure."""
        return self.bound.running

    def describe(self) -> str:
        """Return a one-line description of the step and the peer that this rank is waiting for."""
        return self.bound.describe()

    @property
    def payload(self) -> int:
        """Bytes that this rank sends in messages each time the plan runs, excluding transfers through shared memory."""
        return self.bound.payload

    @property
    def coded(self) -> CodedTransport | None:
        """The transport that compresses the messages and holds the error-feedback state, or None without a codec."""
        if not self.collective.signature.codec:
            return None
        program = cast("BoundProgram", self.unwrapped)  # no other executor takes a codec
        return cast("CodedTransport", program.transport)

    def free(self) -> None:
        """Release this rank's requests and buffers without communicating. The plan cannot run again."""
        self._dropping.detach()
        open_plans(self.collective.transport).discard(self)
        with PROGRESS.polling if self.bound.is_unattended else nullcontext():
            self.bound.free()

    def close(self) -> None:
        """Free the plan's requests, scratch memory and message tag. Collective over the plan's communicator.

        A closed plan cannot run again, and closing it again has no effect.

        Raises:
            AgreedError: On all ranks, if the plan is still running on any rank.
        """
        if self._closed:
            return
        transport = self.collective.transport
        if not transport.freed:
            problem = "the plan is still running and cannot be closed; call wait() first" if self.running else None
            raise_together(transport.exchange(problem, "close a plan"))
        self._closed = True
        self.free()
        self.collective.forget_scratch()
        if not transport.freed:
            if self.collective.decision.maps_peer_memory:  # memory must not be freed while a peer still maps it
                transport.exchange(None, "unmap each other's memory")
            transport.return_tag(self.collective.tag)
        if self.accelerator:
            trim(self.accelerator, is_requested=False)


def _require_unmoved(tensors: Sequence[tuple[Any, int]]) -> None:
    for tensor, address in tensors:
        if tensor.data_ptr() != address:
            raise RuntimeError(
                "the plan's tensor has got other memory, as after `w.data = new` or `model.to(...)`; change it in "
                "place, as with `w.data.copy_(new)`, or create another plan"
            )


def _run_if_unmoved(tensors: Sequence[tuple[Any, int]], run: Callable[[], object]) -> None:
    _require_unmoved(tensors)
    run()


_OPEN_PLANS: dict[int, weakref.WeakSet[Plan]] = {}  # by the handle of the transport's communicator


def open_plans(transport: MpiTransport) -> weakref.WeakSet[Plan]:
    """Return this rank's open plans on a communicator. They are freed together with the communicator."""
    if transport.freed:
        return weakref.WeakSet()
    handle = transport.comm.handle
    if handle not in _OPEN_PLANS:
        _OPEN_PLANS[handle] = weakref.WeakSet()
        transport.on_free.append(partial(_free_plans, handle))
    return _OPEN_PLANS[handle]


def _free_plans(handle: int) -> None:
    for plan in list(_OPEN_PLANS[handle]):
        plan.free()
        plan.collective.plans.clear()  # break the reference cycle between plan and collective
        plan.collective.forget_scratch()
    del _OPEN_PLANS[handle]


def drop(transport: MpiTransport, tag: int | None, requests: list[PersistentRequest]) -> None:
    """Free the requests of a garbage-collected plan, and mark its MPI tag as unused on this rank.

    The tag is reused only after all ranks have reported it as unused.
    """
    if MPI.Is_finalized() or transport.freed:
        return
    for request in requests:
        request.free()
    if tag is not None:
        transport.dropped.add(tag)


class Collective:
    """The set-up of a collective that does not depend on buffer addresses: algorithm, schedule, tag and executor.

    Plans that differ only in their buffers can share one instance.
    """

    def __init__(
        self,
        transport: MpiTransport,
        decision: Decision,
        identity: int = 0,
        starts: tuple[NDArray, NDArray] | None = None,
        scratch: Scratch | None = None,
    ) -> None:
        """Build the schedule and reserve a message tag. All ranks must call this in the same order.

        Args:
            transport: Transport of the participating ranks.
            decision: Chosen algorithm, data path and segment sizes.
            identity: For a blocking call such as `hpcdist.allreduce`, a hash of its arguments, which the ranks compare
                each time. 0 for `hpcdist.plan`.
            starts: For unequal counts, the chunk offsets of the input and of the output, each followed by the total.
            scratch: Allocates the scratch memory, if that is shared with other collectives.
        """
        self.transport = transport
        self.decision = decision
        self.signature = decision.signature
        algorithm = self.signature.algorithm
        if Trait.FOREIGN in family_of(algorithm).traits:
            self.schedule = Schedule(algorithm, transport.size, chunks=1, steps=())
        else:
            self.schedule = chosen_schedule(decision)
        self.tag = transport.take_tag()
        self.identity = identity
        executor_class = next(candidate for candidate in executors() if candidate.takes(decision))
        self._executor = executor_class(SetUp(transport, decision, self.schedule, self.tag, starts, scratch))
        self.plans: dict[tuple[int, int], Plan] = {}
        self.last_call = 0  # sequence number of the last blocking call that used it, for LRU eviction
        self.interrupted = False  # a run was interrupted, so its messages or flag updates may still arrive

    def forget_scratch(self) -> None:
        """Drop the references to the bounce buffer and other scratch memory, so that it can be released."""
        self._executor.forget_memory()

    def bound(self, buffer: NDArray, out: NDArray | None) -> Bound:
        """Return the collective on `buffer` and `out`, ready to run."""
        return self._executor.bind(buffer, out)

    def bind_together(
        self,
        buffer: NDArray,
        out: NDArray | None,
        all_true: Callable[[bool], bool] | None = None,
        wrap: Wrapper | None = None,
    ) -> Plan:
        """Create a plan for `buffer` and `out` on all ranks, or on none if any rank fails. Collective.

        `all_true` is a collective logical AND, which saves the all-gather if no rank fails. `wrap` returns the
        executor that the plan runs, given the one that is bound to the arrays.

        Raises:
            AgreedError: On all ranks, if any rank cannot bind its buffers.
        """
        plans: list[Plan] = []
        if device := accelerator_of(buffer):
            self.transport.devices[device.identity] = device
            if AWARE in (self.decision.path, self.decision.node_path) and self.transport.size > 1:
                SEEN_BY_MPI.add(device.identity)

        def bind() -> None:
            self._executor.connect(buffer)
            plans.append(Plan(self, buffer, out, wrap))

        try:
            self._on_all(bind, all_true)
            if plans[0].bound.is_graph:
                self._on_all(plans[0].bound.connect, all_true)
            elif device and self.signature.codec and self.decision.maps_peer_memory:  # a run could not fall back
                from hpcdist.collectives.run.gpu.peer_access import map_on_node  # loads the CUDA backend

                map_on_node(self.transport, device, self.transport.exported[self.tag])
        except AgreedError:
            for plan in plans:
                plan.free()
            self.transport.return_tag(self.tag)
            raise
        return plans[0]

    def _on_all(self, step: Callable[[], None], all_true: Callable[[bool], bool] | None) -> None:
        """Take one step of binding, and raise AgreedError on all ranks if it fails on any. Collective."""

        def gather(problem: str | None) -> list[str | None]:
            if all_true and all_true(problem is None):
                return []
            return self.transport.exchange(problem, "bind a plan")

        on_all_through(gather, step, "the buffers cannot be bound: ", already_agreed=(AgreedError,))

    def plan_for(self, buffer: NDArray, out: NDArray | None) -> Plan:
        """Return this rank's cached plan for `buffer` and `out`, creating it if necessary.

        If the cache is full, the least recently used plan is evicted.
        """
        key = addresses_of(buffer, out)
        if key in self.plans:
            return self.plans[key]
        if len(self.plans) == CACHED_BUFFERS:
            oldest = min(self.plans, key=lambda cached: self.plans[cached].last_call)
            self.drop(oldest)
        self.plans[key] = Plan(self, buffer, out)
        return self.plans[key]

    def bind_cached(self, buffer: NDArray, out: NDArray | None) -> Plan:
        """Like `plan_for`, but raise AgreedError on all ranks if any rank cannot bind its buffers. Collective."""
        return on_all(self.transport.comm, partial(self.plan_for, buffer, out))

    def drop(self, key: tuple[int, int]) -> None:
        """Free this rank's cached plan for the buffer addresses `key`."""
        plan = self.plans.pop(key)
        self.interrupted = self.interrupted or plan.running
        plan.free()

    def free(self, all_true: Callable[[bool], bool] | None = None) -> None:
        """Free all cached plans of this collective and release its message tag. All ranks must call this.

        If the collective failed on any rank, the tag is never reused, because its messages may still arrive.
        `all_true` is a collective logical AND to use in place of an all-gather.
        """
        for key in list(self.plans):
            self.drop(key)
        if all_true:
            is_clean = all_true(not self.interrupted)
        else:
            is_clean = not any(self.transport.exchange(self.interrupted, "drop a plan"))
        if is_clean:
            self.transport.return_tag(self.tag)


def addresses_of(buffer: NDArray, out: NDArray | None) -> tuple[int, int]:
    """Return the addresses of `buffer` and `out` (-1 for one that is no array), as the key of a cached plan."""
    buffer_address = address_of(buffer) if hasattr(buffer, "flags") else -1
    out_address = address_of(out) if hasattr(out, "flags") else -1
    return buffer_address, out_address
