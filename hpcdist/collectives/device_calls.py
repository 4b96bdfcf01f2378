"""Blocking calls on device arrays: copy the input into a workspace, run a cached plan there, and copy the result out.

Plans are therefore never bound to the caller's arrays. Those may be temporaries, or come from a pool that CUDA IPC
cannot share, and no other rank maps them. The cost is two copies within the device, which `hpcdist.plan` avoids.

The ranks exchange their arguments only for a new kind of call or a larger workspace. For a new count, each builds its
plan alone. An all-reduce whose algorithm is hpcdist's choice is padded to a size class, and so rarely needs even that.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcdist.algorithms import ONE_KERNEL, REPRODUCIBLE, SHARED
from hpcdist.collectives.arguments import Arguments, DeviceCall, PlannedCall
from hpcdist.collectives.call_info import CallInfo, gather
from hpcdist.collectives.decide import decide_together
from hpcdist.collectives.decision import Decision
from hpcdist.collectives.executor.gpu.one_kernel import OneKernel
from hpcdist.collectives.peer_access import neighbors
from hpcdist.collectives.plan import Plan
from hpcdist.collectives.plan_cache import INTERRUPTED, PlanCache
from hpcdist.collectives.programs import identity_of
from hpcdist.collectives.signature import Signature, problem_of_options, problem_of_sharing
from hpcdist.device import Accelerator, DeviceArray, paths
from hpcdist.device.accelerator import ScratchMemory, idle, trim
from hpcdist.kernels.device import Launch
from hpcdist.mpi.collective_errors import on_all
from hpcdist.transport.mpi import MpiTransport

if TYPE_CHECKING:
    from hpcdist.collectives.tuning.table import Selection

ALIGNMENT = 256  # bytes
GROWTH = 1.5  # the least factor by which memory grows, so that rising sizes rarely need new plans
LARGEST_PIECE = 256 << 20  # bytes; an elementwise collective passes a larger array through the workspace in pieces
ELEMENTWISE = ("allreduce", "reduce", "bcast")
PADDED = (paths.AUTO, SHARED, REPRODUCIBLE, ONE_KERNEL)  # a named algorithm cuts its chunks as it does on the host
SMALLEST_CLASS = 256  # elements


def size_class(count: int) -> int:
    """Round `count` up by at most an eighth, or to the smallest class."""
    step = 1 << max(0, (count - 1).bit_length() - 4)
    return max(SMALLEST_CLASS, -(-count // step) * step)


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


class _Entry(NamedTuple):
    """How to repeat an all-reduce of CuPy arrays without validating and converting its arguments again."""

    identity: int
    device: Any
    run: Callable[[DeviceArray, DeviceArray], None]


class DeviceCalls:
    """Runs one communicator's blocking calls on device arrays."""

    def __init__(self, transport: MpiTransport, same_call: Callable[..., bool]) -> None:
        """`same_call` is the communicator's check that all ranks make the same call; see `BlockingCalls`."""
        self._transport = transport
        self._same_call = same_call
        self.plans = PlanCache(transport, same_call)
        self._workspace: Workspace | None = None
        self._infos: dict[Signature, tuple[CallInfo, Selection | None]] = {}  # by `_kind`; the same keys on all ranks
        self._entries: dict[tuple, _Entry] = {}
        self._one_kernel: OneKernel | None = None
        self._launches: dict[tuple[str, np.dtype], Launch] = {}  # of `_one_kernel`, by operator and dtype
        self._one_kernel_tag = 0  # the transport keeps the memory of `_one_kernel` alive under this tag
        self._cupy: Any = None
        transport.on_free.append(self._forget)

    def repeat(self, given: Arguments) -> bool | None:
        """Run an all-reduce of plain CuPy arrays like an earlier one. Return whether it ran, or None if it is new."""
        buffer = given.buffer
        if not self._entries or given.collective != "allreduce" or type(buffer) is not self._cupy.ndarray:
            return None
        if type(given.op) is not str or type(given.algorithm) is not str or not buffer.flags.c_contiguous:
            return None
        entry = self._entries.get(_entry_key(buffer.dtype, given.op, given.algorithm, buffer.size))
        if entry is None:
            return None
        is_on_current_gpu = buffer.data.device_id == entry.device.number == self._cupy.cuda.runtime.getDevice()
        if not is_on_current_gpu:
            return None
        out = given.out
        if out is None:
            out = buffer
        elif not _is_plain_output(out, buffer):
            return None
        is_same_call = self._same_call(entry.identity ^ buffer.size)  # an entry serves a whole size class
        if is_same_call:
            entry.run(buffer, out)
        return is_same_call

    def attempt(self, call: DeviceCall) -> bool:
        """Run `call` if all ranks make it and have made one of its kind. Return whether it ran. Collective.

        The ranks of an all-to-all with counts must already have compared those.
        """
        signature = _padded_signature(call)
        fits_in_one_piece = self._fits(call) and not _needs_pieces(call)
        is_set_up = fits_in_one_piece and _kind(signature) in self._infos
        if not is_set_up or self.plans.is_interrupted(_plan_key(signature)):
            return self._same_call()  # the other ranks may be set up, and must learn that this one is not
        identity = identity_of(signature)
        if not call.has_own_counts:
            identity ^= call.count  # the signature may hold only the size class
        if not self._same_call(identity):
            return False
        self._run_agreed(call, signature)
        return True

    def run(self, call: DeviceCall) -> None:
        """Run a call that all ranks have agreed on, with a new plan or workspace if necessary. Collective."""
        if _needs_pieces(call):
            self._run_in_pieces(call)
            return
        # Ranks map each other's workspaces, so if one rank needs a new workspace, all ranks replace theirs.
        is_too_small = self._transport.exchange(not self._fits(call), "check their device workspaces")
        if any(is_too_small):
            self._replace_workspace(call)
        assert self._workspace
        signature = _padded_signature(call)
        problem = problem_of_sharing(signature) or problem_of_options(signature, self._transport)
        if not problem and self.plans.is_interrupted(_plan_key(signature)):
            problem = INTERRUPTED
        info, table, _ = gather(self._transport, signature, problem, self._workspace.data, None, None)
        self._infos[_kind(signature)] = info, table
        self._run_agreed(call, signature)

    def _run_in_pieces(self, call: DeviceCall) -> None:
        """Run an elementwise collective whose array is larger than the largest workspace. Collective."""
        for piece in _pieces(call):
            if not self.attempt(piece):
                self.run(piece)
        call.copy_back()
        call.device.current().record().wait()

    def _replace_workspace(self, call: DeviceCall) -> None:
        """Free all plans, and allocate a workspace that `call` fits and that is no smaller than before. Collective."""
        nbytes = self._workspace.data.size if self._workspace else 0
        needed = _workspace_nbytes(call)
        if needed > nbytes:
            grown = min(int(GROWTH * nbytes), LARGEST_PIECE)
            nbytes = max(needed, grown)
        self.release()
        self._workspace = on_all(self._transport.comm, lambda: Workspace(call.device, nbytes))
        self.plans.scratch = self._workspace.scratch

    def _run_agreed(self, call: DeviceCall, signature: Signature) -> None:
        """Run a call that all ranks make, and whose kind they have agreed on. Collective."""
        key = _plan_key(signature)
        planned = self._on_workspace(call, signature)
        if collective := self.plans.collectives.get(key):
            (plan,) = collective.plans.values()
            run_plan: Callable[[], None] = partial(self.plans.execute, plan)
        else:
            info, table = self._infos[_kind(signature)]
            decision = decide_together(self._transport, replace(info, signature=signature), table)
            if decision.signature.algorithm == ONE_KERNEL:
                self._run_one_kernel(call, signature)
                return
            plan = self._bind(key, decision, planned)
            run_plan = partial(self.plans.keep, key, plan)

        stream = call.device.current()
        if call.source is not None:
            stream.copy(planned.buffer[call.source_first :][: call.source.size], call.source)
        run_plan()
        if call.target is not None:
            result = planned.buffer if planned.out is None else planned.out
            stream.copy(call.target, result[call.target_first :][: call.target.size])
            call.copy_back()
        stream.record().wait()  # the next call may use the workspace from another stream
        self._add_entry(call, signature, partial(self._run_through_workspace, plan, planned.buffer))

    def _bind(self, key: tuple, decision: Decision, planned: PlannedCall) -> Plan:
        """Create a plan on all ranks or on none. Collective."""
        assert self._workspace
        cached_before = len(self.plans.collectives)
        collective = self.plans.collective_for(key, decision, planned.starts)
        if len(self.plans.collectives) < cached_before:
            self._entries.clear()  # an entry may belong to the evicted plan
        if not self._workspace.peers and decision.maps_peer_memory:
            self._map_peer_workspaces(self._workspace)
        return collective.bind_together(planned.buffer, planned.out, self.plans.all_true)

    def _map_peer_workspaces(self, workspace: Workspace) -> None:
        """Keep the node's workspaces mapped, so that a new plan opens no IPC handle. Collective."""
        transport = self._transport
        device = workspace.device
        shares = transport.exchange(device.share(workspace.data), "share their workspaces")

        def open_all() -> list[DeviceArray]:
            return [device.opened(shares[rank], np.uint8) for rank in neighbors(transport)]

        workspace.peers = on_all(transport.comm, open_all)

    def _run_through_workspace(self, plan: Plan, padded: DeviceArray, buffer: DeviceArray, out: DeviceArray) -> None:
        """All-reduce `buffer` into `out` with `plan`, which is bound to the part `padded` of the workspace."""
        assert plan.accelerator
        stream = plan.accelerator.current()
        unpadded = padded if padded.size == buffer.size else padded[: buffer.size]
        stream.copy(unpadded, buffer)
        try:
            self.plans.execute(plan)
        except BaseException:
            self._entries.clear()  # `repeat` does not check for interrupted plans
            raise
        stream.copy(out, unpadded)
        stream.record().wait()

    def _run_one_kernel(self, call: DeviceCall, signature: Signature) -> None:
        """Run an all-reduce without an entry, and wait, as its arrays may belong to another library. Collective."""
        if self._one_kernel is None:
            self._one_kernel_tag = self._transport.take_tag()
            self._one_kernel = OneKernel(self._transport, call.device, self._one_kernel_tag, LARGEST_PIECE)
        kernel = self._one_kernel
        key = (call.op, call.dtype)
        if key not in self._launches:
            self._launches[key] = on_all(self._transport.comm, partial(kernel.bind, call.op, call.dtype))
        launch = self._launches[key]
        kernel.enqueue(launch, call.source, call.target)
        call.copy_back()
        kernel.wait()
        self._add_entry(call, signature, partial(kernel.enqueue, launch))

    def _add_entry(self, call: DeviceCall, signature: Signature, run: Callable[..., None]) -> None:
        """Let `repeat` serve later all-reduces like `call`, by calling `run(buffer, out)`."""
        if call.collective == "allreduce" and call.device.kind == "cuda":
            self._cupy = sys.modules["cupy"]
            key = _entry_key(call.dtype, call.op, call.algorithm, call.count)
            self._entries[key] = _Entry(identity_of(signature), call.device, run)

    def release(self) -> None:
        """Free the plans, and return the workspace to the device. Collective."""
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
            trim(device)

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
        views = [self._workspace.data[start:stop].view(array.dtype) for start, stop in _workspace_ranges(call)]
        out = views[1] if call.collective == "alltoall" else None
        return PlannedCall(signature, views[0], out, call.starts)


def _entry_key(dtype: np.dtype, op: str, algorithm: str, count: int) -> tuple:
    if algorithm in PADDED:
        count = size_class(count)
    return dtype, op, algorithm, count, os.environ.get(paths.ENVIRONMENT)


def _plan_key(signature: Signature) -> tuple:
    """Return the key in the `PlanCache`. It has no location of the arrays, because all plans use the workspace."""
    return signature, None


def _is_plain_output(out: Any, buffer: DeviceArray) -> bool:
    """Return whether `out` is a CuPy array like the contiguous `buffer`, on its GPU, that does not overlap it."""
    if type(out) is not type(buffer) or (out.shape, out.dtype) != (buffer.shape, buffer.dtype):
        return False
    is_apart = abs(out.data.ptr - buffer.data.ptr) >= buffer.nbytes
    return is_apart and out.flags.c_contiguous and out.data.device_id == buffer.data.device_id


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
    return call.collective in ELEMENTWISE and _workspace_nbytes(call) > LARGEST_PIECE


def _pieces(call: DeviceCall) -> Iterator[DeviceCall]:
    length = LARGEST_PIECE // call.dtype.itemsize
    for start in range(0, call.count, length):
        stop = start + length
        source = None if call.source is None else call.source[start:stop]
        target = None if call.target is None else call.target[start:stop]
        yield replace(call, count=min(length, call.count - start), source=source, target=target, staged=None)


def _workspace_ranges(call: DeviceCall) -> list[tuple[int, int]]:
    """Return the byte ranges of the workspace for the call's whole array and, in an all-to-all, for its output."""
    count = 1 if call.algorithm == ONE_KERNEL else _padded_count(call)  # "one_kernel" has memory of its own
    nbytes = count * call.dtype.itemsize
    if call.collective != "alltoall":
        return [(0, nbytes)]
    assert call.target is not None
    out_start = -(-nbytes // ALIGNMENT) * ALIGNMENT
    return [(0, nbytes), (out_start, out_start + call.target.nbytes)]


def _workspace_nbytes(call: DeviceCall) -> int:
    _, stop = _workspace_ranges(call)[-1]
    return stop
