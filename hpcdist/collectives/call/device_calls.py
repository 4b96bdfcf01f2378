"""Blocking calls on device arrays. Their plans are cached and bound to a workspace, so they keep no array alive.

On the paths "aware" and "staged", a run borrows the caller's array instead. If ranks map each other's memory, or a rank
has no whole array that the collective may overwrite, the data is copied into the workspace and out again.

The ranks exchange their arguments only for a new kind of call or a larger workspace. For a new count, each builds its
plan alone. An all-reduce whose algorithm is hpcdist's choice is padded to a size class, and so rarely needs even that.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from hpcdist.algorithms import ONE_KERNEL
from hpcdist.collectives.agree.arguments import WHOLE, DeviceCall, PlannedCall
from hpcdist.collectives.agree.call_info import CallInfo
from hpcdist.collectives.agree.signature import Signature, problem_of_options, problem_of_sharing
from hpcdist.collectives.call.device_entry import (
    COLLECTIVES,
    PADDED,
    DeviceEntries,
    Repeat,
    borrowing_test,
    call_key,
    repeater,
    size_class,
    takes_loans,
)
from hpcdist.collectives.call.plan_cache import INTERRUPTED, PlanCache
from hpcdist.collectives.choose.choice import LIBRARIES
from hpcdist.collectives.choose.decide import decide, decide_together
from hpcdist.collectives.choose.decision import Decision, chosen_schedule
from hpcdist.collectives.plan.capabilities import gather, without_peer_path
from hpcdist.collectives.plan.plan import Plan
from hpcdist.collectives.run.gpu.one_kernel import OneKernel
from hpcdist.collectives.run.gpu.peer_access import map_on_node
from hpcdist.collectives.run.host.programs import identity_of
from hpcdist.collectives.run.lifecycle import Loan
from hpcdist.device import Accelerator, DeviceArray
from hpcdist.device.accelerator import ScratchMemory, idle, trim
from hpcdist.device.buffers import address_of
from hpcdist.device.kernel_spans import record_input
from hpcdist.errors import AgreedError
from hpcdist.kernels.device import Launch
from hpcdist.mpi.collective_errors import on_all
from hpcdist.schedule.layout import near_equal
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util.recorder import RECORDER

if TYPE_CHECKING:
    from hpcdist.collectives.choose.table import Selection

ALIGNMENT = 256  # bytes
GROWTH = 1.5  # the least factor by which memory grows, so that rising sizes rarely need new plans
LARGEST_PIECE = 256 << 20  # bytes; an elementwise collective handles a larger array in pieces
ELEMENTWISE = ("allreduce", "reduce", "bcast")


class Workspace:
    """The memory that the plans of a communicator's blocking calls share. They never run at the same time.

    Attributes:
        peers: Keeps the other ranks' workspaces mapped between plans, once one has needed them.
    """

    def __init__(self, device: Accelerator, nbytes: int) -> None:
        self.device = device
        self.data = idle(device, nbytes, np.uint8)
        self.peers: list[DeviceArray] = []
        self.scratch = ScratchMemory(device)


class DeviceCalls:
    """Runs one communicator's blocking calls on device arrays."""

    def __init__(self, transport: MpiTransport, same_call: Callable[..., bool], entries: DeviceEntries) -> None:
        """`same_call` is the communicator's check that all ranks make the same call; see `BlockingCalls`."""
        self._transport = transport
        self._same_call = same_call
        self.plans = PlanCache(transport, same_call)
        self._workspace: Workspace | None = None
        self._infos: dict[Signature, tuple[CallInfo, Selection | None]] = {}  # by `_kind`; the same keys on all ranks
        self._entries = entries
        self._one_kernel: OneKernel | None = None
        self._launches: dict[tuple[str, np.dtype], Launch] = {}  # of `_one_kernel`, by operator and dtype
        self._one_kernel_tag = 0  # the transport keeps the memory of `_one_kernel` alive under this tag
        transport.on_free.append(self._free)

    def attempt(self, call: DeviceCall) -> bool:
        """Run `call` if all ranks make it and have made one of its kind. Return whether it ran. Collective.

        The ranks of an all-to-all with counts must already have compared those.
        """
        if RECORDER.is_on:
            record_input(call.device)
        signature = _padded_signature(call)
        is_set_up = self._fits(call) and _kind(signature) in self._infos
        if not is_set_up or self._is_interrupted(call, signature):
            return self._same_call()  # the other ranks may be set up, and must learn that this one is not
        if not self._same_call(_identity(call, signature)):
            return False
        self._run_agreed(call, signature)
        return True

    def run(self, call: DeviceCall) -> None:
        """Run a call that all ranks have agreed on, with a new plan or workspace if necessary. Collective."""
        # Ranks map each other's workspaces, so if one rank needs a new workspace, all ranks replace theirs.
        is_too_small = self._transport.exchange(not self._fits(call), "check their device workspaces")
        if any(is_too_small):
            self._replace_workspace(call)
        assert self._workspace
        signature = _padded_signature(call)
        problem = problem_of_sharing(signature) or problem_of_options(signature, self._transport)
        if not problem and self._is_interrupted(call, signature):
            problem = INTERRUPTED
        info, table, _ = gather(self._transport, signature, problem, self._workspace.data, None, None)
        self._infos[_kind(signature)] = info, table
        self._run_agreed(call, signature)

    def _is_interrupted(self, call: DeviceCall, signature: Signature) -> bool:
        if _needs_pieces(call):  # its plans depend on the algorithm's chunks, which may not be known yet
            return any(collective.interrupted for collective in self.plans.collectives.values())
        return self.plans.is_interrupted((signature, 1))

    def _replace_workspace(self, call: DeviceCall) -> None:
        """Free all plans, and allocate a workspace that `call` fits and that is no smaller than before. Collective."""
        nbytes = self._workspace.data.size if self._workspace else 0
        needed = _workspace_nbytes(call)
        if needed > nbytes:
            grown = min(int(GROWTH * nbytes), LARGEST_PIECE)
            nbytes = max(needed, grown)
        self.release(is_requested=False)
        self._workspace = on_all(self._transport.comm, lambda: Workspace(call.device, nbytes))
        self.plans.scratch = self._workspace.scratch

    def _run_agreed(self, call: DeviceCall, signature: Signature) -> None:
        """Run a call that all ranks make, and whose kind they have agreed on. Collective."""
        is_large = _needs_pieces(call)
        try:
            for piece, windows in self._pieces(call) if is_large else [(signature, [slice(0, call.count)])]:
                repeat = self._run_piece(call, piece, windows)
        except BaseException:
            self._entries.clear()  # they do not check for interrupted plans
            raise
        if repeat and not is_large:
            has_plan = (signature, 1) in self.plans.collectives  # "one_kernel" has none, and reads only CuPy arrays
            self._entries.add(call, identity_of(signature), repeat, takes_tensors=has_plan)
        if call.staged:
            call.copy_back()
            call.device.current().record().wait()

    def _pieces(self, call: DeviceCall) -> Iterator[tuple[Signature, list[slice]]]:
        """Yield the signature of each piece of a large array, and its ranges of the array.

        An element's chunk decides the order of its sum. So for a named algorithm, a piece has a window of each chunk.
        """
        chunks = 1
        if call.algorithm not in (*PADDED, *LIBRARIES):
            info, table = self._infos[_kind(call.signature)]
            chunks = chosen_schedule(decide(replace(info, signature=call.signature), table)).chunks
        bounds = [*pairwise(near_equal(call.count, chunks))]
        longest = -(-call.count // chunks)
        widest = 1 << (LARGEST_PIECE // call.dtype.itemsize // chunks).bit_length() - 1
        for offset in range(0, longest, widest):
            width = min(widest, size_class(longest - offset))
            windows = [slice(min(start + offset, stop), min(start + offset + width, stop)) for start, stop in bounds]
            yield replace(call.signature, count=width * chunks), windows

    def _run_piece(self, call: DeviceCall, signature: Signature, windows: list[slice]) -> Repeat | None:
        """Run `call` on `windows` of its array. Return the function that repeats it, if any. Collective."""
        key = signature, len(windows)
        planned = self._on_workspace(call, signature)
        if collective := self.plans.collectives.get(key):
            (plan,) = collective.plans.values()
            execute: Callable[[Plan, Loan | None], None] = self.plans.execute
        else:
            info, table = self._infos[_kind(signature)]
            decision = decide_together(self._transport, replace(info, signature=signature), table)
            try:
                if decision.signature.algorithm == ONE_KERNEL:
                    return self._run_one_kernel(call, windows[0])
                plan = self._bind(key, _within_windows(decision, len(windows), call.dtype.itemsize), planned)
            except AgreedError as error:
                self._infos[_kind(signature)] = without_peer_path(info, error), table
                return self._run_piece(call, signature, windows)
            execute = partial(self.plans.keep, key)

        _run_plan(plan, execute, call, planned, windows)
        if call.collective not in COLLECTIVES or call.starts:
            return None
        return repeater(plan, planned.buffer, self.plans.execute)

    def _bind(self, key: tuple, decision: Decision, planned: PlannedCall) -> Plan:
        """Create a plan on all ranks or on none. Collective."""
        assert self._workspace
        if not self._workspace.peers and decision.maps_peer_memory:
            self._workspace.peers = map_on_node(self._transport, self._workspace.device, [self._workspace.data])
        cached_before = len(self.plans.collectives)
        collective = self.plans.collective_for(key, replace(decision, is_blocking=True), planned.starts)
        if len(self.plans.collectives) < cached_before:
            self._entries.clear()  # an entry may belong to the evicted plan
        return collective.bind_together(planned.buffer, planned.out, self.plans.all_true)

    def _run_one_kernel(self, call: DeviceCall, window: slice) -> Repeat:
        """Run an all-reduce without an entry, and wait, as its arrays may belong to another library. Collective."""
        if self._one_kernel is None:
            self._one_kernel_tag = self._transport.take_tag()
            self._one_kernel = OneKernel(self._transport, call.device, self._one_kernel_tag, LARGEST_PIECE)
        kernel = self._one_kernel
        key = (call.op, call.dtype)
        if key not in self._launches:
            self._launches[key] = on_all(self._transport.comm, partial(kernel.bind, call.op, call.dtype))
        launch = self._launches[key]
        source, target = (array[window] for array in (call.source, call.target) if array is not None)
        kernel.enqueue(launch, source, target)
        kernel.wait()
        if call.algorithm == ONE_KERNEL:
            return lambda buffer, out, *_: kernel.enqueue(launch, buffer, out)

        def repeat(buffer: DeviceArray, out: DeviceArray, *_: object) -> None:
            kernel.enqueue(launch, buffer, out)
            kernel.wait()  # a table has chosen the algorithm, so the caller expects a complete result

        return repeat

    def release(self, is_requested: bool = True) -> None:
        """Free the plans, and return the workspace to the device; see `trim`. Collective."""
        device = self._workspace.device if self._workspace else None
        had_one_kernel = self._one_kernel is not None
        self._forget()
        self.plans.clear()
        if had_one_kernel or device:  # memory must not be freed while a peer still maps it
            self._transport.exchange(None, "unmap each other's memory")
        if had_one_kernel:
            self._transport.return_tag(self._one_kernel_tag)
        self._workspace = None
        self.plans.scratch = None
        if device:
            trim(device, is_requested=is_requested)

    def _free(self) -> None:
        if self._workspace and not self._workspace.peers:  # freeing is local, so a peer may still map it otherwise
            self._workspace = None
            self.plans.scratch = None
        self._forget()

    def _forget(self) -> None:
        """Drop what refers to the other ranks' memory, except for the plans."""
        self._entries.clear()
        self._infos.clear()
        self._launches.clear()
        if self._workspace:
            self._workspace.peers = []
        if self._one_kernel:
            self._one_kernel.close()
            self._one_kernel = None

    def _fits(self, call: DeviceCall) -> bool:
        workspace = self._workspace
        if workspace is None or workspace.device is not call.device:
            return False
        return _workspace_nbytes(call) <= workspace.data.size

    def _on_workspace(self, call: DeviceCall, signature: Signature) -> PlannedCall:
        """Return the call on the workspace's arrays."""
        assert self._workspace
        array = call.target if call.source is None else call.source
        assert array is not None
        ranges = _workspace_ranges(call, call.count if call.starts else signature.count)
        views = [self._workspace.data[start:stop].view(array.dtype) for start, stop in ranges]
        out = views[1] if call.collective == "alltoall" else None
        return PlannedCall(signature, views[0], out, call.starts)


def _identity(call: DeviceCall, signature: Signature) -> int:
    return call_key(identity_of(signature), 0 if call.has_own_counts else call.count)


def _run_plan(
    plan: Plan, execute: Callable[[Plan, Loan | None], None], call: DeviceCall, bound: PlannedCall, windows: list[slice]
) -> None:
    """Run `plan` on `windows` of the call's array: in the caller's arrays if it may, or else in those of `bound`."""
    is_alltoall = bound.out is not None
    result_windows = [slice(None)] if is_alltoall else windows
    whole = _whole_result(call)
    wanted = [whole, call.source] if is_alltoall else [whole]
    borrows = takes_loans(plan)
    if borrows and whole is not None and all(map(borrowing_test(plan), wanted)):
        results = [whole[window] for window in result_windows]
        inputs = [call.source] if is_alltoall else results
    else:
        width = bound.buffer.size // len(windows)
        inputs = [bound.buffer[row * width :][: window.stop - window.start] for row, window in enumerate(windows)]
        results = [bound.out] if is_alltoall else inputs

    stream = call.device.current()
    for stand_in, part in _stand_ins(call.source, call.source_first, windows, inputs):
        stream.copy(stand_in, part)
    execute(plan, (results, inputs[0]) if borrows else None)
    if pairs := _stand_ins(call.target, call.target_first, result_windows, results):
        for stand_in, part in pairs:
            stream.copy(part, stand_in)
        stream.record().wait()  # the next call may use the workspace from another stream


def _whole_result(call: DeviceCall) -> DeviceArray | None:
    """Return the caller's array in which the whole collective may work, if this rank has one."""
    if call.form.in_place or (call.collective == "bcast" and call.target is None):
        return call.source
    return call.target if call.form.out is WHOLE else None


def _stand_ins(array: DeviceArray | None, first: int, windows: list[slice], used: list[DeviceArray]) -> list[tuple]:
    """Pair each window of `array`, which begins at element `first`, with its range in `used`, if that is elsewhere."""
    if array is None:
        return []
    parts = [array[window] for window in windows]
    pairs = [(memory[first:][: part.size], part) for memory, part in zip(used, parts, strict=True)]
    return [(stand_in, part) for stand_in, part in pairs if address_of(stand_in) != address_of(part)]


def _within_windows(decision: Decision, windows: int, itemsize: int) -> Decision:
    """Return `decision` with segments that never cross from one window to the next."""
    if windows == 1:
        return decision
    nbytes = decision.signature.count // windows * itemsize
    between, within = (math.gcd(segment, nbytes) for segment in (decision.segment_nbytes, decision.node_segment_nbytes))
    return replace(decision, segment_nbytes=between, node_segment_nbytes=within)


def _padded_count(call: DeviceCall) -> int:
    if call.collective != "allreduce" or call.algorithm not in PADDED:
        return call.count
    padded = min(size_class(call.count), LARGEST_PIECE // call.dtype.itemsize)
    return max(call.count, padded)


def _padded_signature(call: DeviceCall) -> Signature:
    """Return the signature of the plan that runs `call`."""
    if call.starts:
        return call.signature
    return replace(call.signature, count=_padded_count(call))


def _kind(signature: Signature) -> Signature:
    """Return what the calls that differ only in their counts have in common."""
    return replace(signature, count=0, counts=None)


def _needs_pieces(call: DeviceCall) -> bool:
    is_large = call.count * call.dtype.itemsize > LARGEST_PIECE
    return is_large and call.collective in ELEMENTWISE and call.algorithm != ONE_KERNEL


def _workspace_ranges(call: DeviceCall, count: int) -> list[tuple[int, int]]:
    """Return the byte ranges of the workspace for `count` elements and, in an all-to-all, for its output."""
    nbytes = (1 if call.algorithm == ONE_KERNEL else count) * call.dtype.itemsize  # "one_kernel" has its own memory
    if call.collective != "alltoall":
        return [(0, nbytes)]
    assert call.target is not None
    out_start = -(-nbytes // ALIGNMENT) * ALIGNMENT
    return [(0, nbytes), (out_start, out_start + call.target.nbytes)]


def _workspace_nbytes(call: DeviceCall) -> int:
    _, stop = _workspace_ranges(call, _padded_count(call))[-1]
    return LARGEST_PIECE if _needs_pieces(call) else stop
