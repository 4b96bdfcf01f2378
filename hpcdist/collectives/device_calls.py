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
from numpy.typing import DTypeLike

from hpcdist.algorithms import ONE_KERNEL, REPRODUCIBLE, SHARED
from hpcdist.collectives.arguments import Arguments, DeviceCall, PlannedCall
from hpcdist.collectives.call_info import CallInfo, gather
from hpcdist.collectives.decide import decide_together
from hpcdist.collectives.decision import Decision
from hpcdist.collectives.peer_access import neighbors
from hpcdist.collectives.plan import Plan
from hpcdist.collectives.plan_cache import INTERRUPTED, PlanCache
from hpcdist.collectives.programs import identity_of
from hpcdist.collectives.signature import Signature, problem_of_options, problem_of_sharing
from hpcdist.device import Accelerator, DeviceArray, paths
from hpcdist.device.accelerator import idle, trim
from hpcdist.executor.gpu.one_kernel import OneKernel
from hpcdist.kernels.device import Launch
from hpcdist.mpi.collective_errors import on_all
from hpcdist.transport.mpi import MpiTransport

if TYPE_CHECKING:
    from hpcdist.tuning.table import Selection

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
        self.device, self.data = device, idle(device, nbytes, np.uint8)
        self.peers: list[DeviceArray] = []
        self._scratch: dict[tuple[str, bool], DeviceArray] = {}

    def scratch(self, purpose: str, count: int, dtype: DTypeLike, pinned: bool) -> DeviceArray:
        """Return `count` elements of the device or pinned memory for `purpose`, replacing it if it is too small."""
        nbytes, held = count * np.dtype(dtype).itemsize, self._scratch.get((purpose, pinned))
        if held is None or held.size < nbytes:
            size = max(nbytes, 0 if held is None else int(GROWTH * held.size))
            held = self.device.pinned(size, np.uint8) if pinned else idle(self.device, size, np.uint8)
            self._scratch[purpose, pinned] = held
        return held[:nbytes].view(dtype)


class _Entry(NamedTuple):
    """How to repeat an all-reduce of CuPy arrays without validating and converting its arguments again."""

    identity: int
    device: Any
    run: Callable[[DeviceArray, DeviceArray], None]


class DeviceCalls:
    """Runs one communicator's blocking calls on device arrays."""

    def __init__(self, transport: MpiTransport, same_call: Callable[..., bool]) -> None:
        """`same_call` is the communicator's check that all ranks make the same call; see `BlockingCalls`."""
        self._transport, self._same_call = transport, same_call
        self.plans = PlanCache(transport, same_call)
        self._workspace: Workspace | None = None
        self._infos: dict[Signature, tuple[CallInfo, Selection | None]] = {}  # by `_kind`; the same keys on all ranks
        self._entries: dict[tuple, _Entry] = {}
        self._one_kernel: OneKernel | None = None
        self._launches: dict[tuple[str, np.dtype], Launch] = {}  # of `_one_kernel`, by operator and dtype
        self._tag = 0  # that keeps the memory of `_one_kernel` alive
        self._cupy: Any = None
        transport.on_free.append(self._forget)

    def repeat(self, given: Arguments) -> bool | None:
        """Run an all-reduce of plain CuPy arrays like an earlier one. Return whether it ran, or None if it is new."""
        collective, buffer, out, op, algorithm = given[:5]
        if not self._entries or collective != "allreduce" or type(buffer) is not self._cupy.ndarray:
            return None
        if type(op) is not str or type(algorithm) is not str or not buffer.flags.c_contiguous:
            return None
        entry = self._entries.get(_entry_key(buffer.dtype, op, algorithm, buffer.size))
        if entry is None or not buffer.data.device_id == entry.device.number == self._cupy.cuda.runtime.getDevice():
            return None
        if out is not None and not _is_plain_output(out, buffer):
            return None
        if same := self._same_call(entry.identity ^ buffer.size):
            entry.run(buffer, buffer if out is None else out)
        return same

    def attempt(self, call: DeviceCall) -> bool:
        """Run `call` if all ranks make it and have made one of its kind. Return whether it ran. Collective.

        The ranks of an all-to-all with counts must already have compared those.
        """
        signature = _padded(call)
        if (
            not self._fits(call)
            or _is_split(call)
            or _kind(signature) not in self._infos
            or self._is_interrupted(signature)
        ):
            return self._same_call()
        if not self._same_call(identity_of(signature) ^ (0 if call.has_own_counts else call.count)):
            return False
        self._run_known(call, signature)
        return True

    def run(self, call: DeviceCall) -> None:
        """Run a call that all ranks have agreed on, with a new plan or workspace if necessary. Collective."""
        if _is_split(call):
            for piece in _pieces(call):
                if not self.attempt(piece):
                    self.run(piece)
            call.copy_back()
            call.device.current().record().wait()
            return
        if any(self._transport.exchange(not self._fits(call), "check their device workspaces")):
            size = self._workspace.data.size if self._workspace else 0
            size = size if _nbytes(call) <= size else max(_nbytes(call), min(int(GROWTH * size), LARGEST_PIECE))
            self.release()
            self._workspace = on_all(self._transport.comm, lambda: Workspace(call.device, size))
            self.plans.scratch = self._workspace.scratch
        assert self._workspace
        signature = _padded(call)
        problem = problem_of_sharing(signature) or problem_of_options(signature, self._transport)
        problem = problem or (INTERRUPTED if self._is_interrupted(signature) else None)
        info, table, _ = gather(self._transport, signature, problem, self._workspace.data, None, None)
        self._infos[_kind(signature)] = info, table
        self._run_known(call, signature)

    def _is_interrupted(self, signature: Signature) -> bool:
        known = self.plans.collectives.get((signature, None))
        return known is not None and known.interrupted

    def _run_known(self, call: DeviceCall, signature: Signature) -> None:
        """Run a call that all ranks make, and whose kind they have agreed on. Collective."""
        key, planned = (signature, None), self._on_workspace(call, signature)
        if known := self.plans.collectives.get(key):
            (plan,) = known.plans.values()
            run: Callable[[], None] = partial(self.plans.execute, plan)
        else:
            info, table = self._infos[_kind(signature)]
            decision = decide_together(self._transport, replace(info, signature=signature), table)
            if decision.signature.algorithm == ONE_KERNEL:
                self._run_one_kernel(call, signature)
                return
            plan = self._bind(key, decision, planned)
            run = partial(self.plans.keep, key, plan)
        stream = call.device.current()
        if call.source is not None:
            stream.copy(planned.buffer[call.source_first :][: call.source.size], call.source)
        run()
        if call.target is not None:
            result = planned.buffer if planned.out is None else planned.out
            stream.copy(call.target, result[call.target_first :][: call.target.size])
            call.copy_back()
        stream.record().wait()  # the next call may use the workspace from another stream
        self._add_entry(call, signature, partial(self._run_through_workspace, plan, planned.buffer))

    def _bind(self, key: tuple, decision: Decision, planned: PlannedCall) -> Plan:
        """Create a plan on all ranks or on none. Collective."""
        workspace, transport, before = self._workspace, self._transport, len(self.plans.collectives)
        assert workspace
        collective = self.plans.collective_for(key, decision, planned.starts)
        if len(self.plans.collectives) < before:
            self._entries.clear()  # one may belong to the evicted plan
        if not workspace.peers and decision.maps_peer_memory:
            shares = transport.exchange(workspace.device.share(workspace.data), "share their workspaces")
            opened = (workspace.device.opened(shares[rank], np.uint8) for rank in neighbors(transport))
            workspace.peers = on_all(transport.comm, partial(list, opened))
        return collective.bind_together(planned.buffer, planned.out, self.plans.all_true)

    def _run_through_workspace(self, plan: Plan, data: DeviceArray, buffer: DeviceArray, out: DeviceArray) -> None:
        assert plan.accelerator
        stream, used = plan.accelerator.current(), data if data.size == buffer.size else data[: buffer.size]
        stream.copy(used, buffer)
        try:
            self.plans.execute(plan)
        except BaseException:
            self._entries.clear()
            raise
        stream.copy(out, used)
        stream.record().wait()

    def _run_one_kernel(self, call: DeviceCall, signature: Signature) -> None:
        """Run an all-reduce without an entry, and wait, as its arrays may belong to another library. Collective."""
        if self._one_kernel is None:
            self._tag = self._transport.take_tag()
            self._one_kernel = OneKernel(self._transport, call.device, self._tag, LARGEST_PIECE)
        group, key = self._one_kernel, (call.op, call.dtype)
        if key not in self._launches:
            self._launches[key] = on_all(self._transport.comm, partial(group.bind, *key))
        launch = self._launches[key]
        group.enqueue(launch, call.source, call.target)
        call.copy_back()
        group.wait()
        self._add_entry(call, signature, partial(group.enqueue, launch))

    def _add_entry(self, call: DeviceCall, signature: Signature, run: Callable[..., None]) -> None:
        if call.collective == "allreduce" and call.device.kind == "cuda":
            self._cupy = sys.modules["cupy"]
            key = _entry_key(call.dtype, call.op, call.algorithm, call.count)
            self._entries[key] = _Entry(identity_of(signature), call.device, run)

    def release(self) -> None:
        """Free the plans, and return the workspace to the device. Collective."""
        device, had_one_kernel = self._workspace and self._workspace.device, self._one_kernel is not None
        self._forget()
        self.plans.clear()
        if had_one_kernel or device:
            self._transport.exchange(None, "unmap each other's memory")
        if had_one_kernel:
            self._transport.return_tag(self._tag)
        self._workspace = self.plans.scratch = None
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
        return workspace is not None and workspace.device is call.device and _nbytes(call) <= workspace.data.size

    def _on_workspace(self, call: DeviceCall, signature: Signature) -> PlannedCall:
        """Return the call on the workspace's arrays."""
        assert self._workspace
        data, stored = (
            self._workspace.data,
            next(array for array in (call.source, call.target) if array is not None).dtype,
        )
        buffer, *out = (data[start:stop].view(stored) for start, stop in _ranges(call))
        return PlannedCall(signature, buffer, out[0] if out else None, call.starts)


def _entry_key(dtype: np.dtype, op: str, algorithm: str, count: int) -> tuple:
    return dtype, op, algorithm, size_class(count) if algorithm in PADDED else count, os.environ.get(paths.ENVIRONMENT)


def _is_plain_output(out: Any, buffer: DeviceArray) -> bool:
    """Return whether `out` is a CuPy array like the contiguous `buffer`, on its GPU, that does not overlap it."""
    if type(out) is not type(buffer) or (out.shape, out.dtype) != (buffer.shape, buffer.dtype):
        return False
    is_apart = abs(out.data.ptr - buffer.data.ptr) >= buffer.nbytes
    return is_apart and out.flags.c_contiguous and out.data.device_id == buffer.data.device_id


def _padded_count(call: DeviceCall) -> int:
    if call.collective != "allreduce" or call.algorithm not in PADDED:
        return call.count
    return max(call.count, min(size_class(call.count), LARGEST_PIECE // call.dtype.itemsize))


def _padded(call: DeviceCall) -> Signature:
    """Return the signature of the plan that runs `call`."""
    signature = call.signature
    return signature if call.starts else replace(signature, count=_padded_count(call))


def _kind(signature: Signature) -> Signature:
    return replace(signature, count=0, counts=None)


def _is_split(call: DeviceCall) -> bool:
    return call.collective in ELEMENTWISE and _nbytes(call) > LARGEST_PIECE


def _pieces(call: DeviceCall) -> Iterator[DeviceCall]:
    length = LARGEST_PIECE // call.dtype.itemsize
    for start in range(0, call.count, length):
        source, target = (
            None if array is None else array[start : start + length] for array in (call.source, call.target)
        )
        yield replace(call, count=min(length, call.count - start), source=source, target=target, staged=None)


def _ranges(call: DeviceCall) -> list[tuple[int, int]]:
    """Return the bytes of the workspace for the call's whole array and, in an all-to-all, for its output."""
    nbytes = (1 if call.algorithm == ONE_KERNEL else _padded_count(call)) * call.dtype.itemsize  # that has its own
    if call.collective != "alltoall":
        return [(0, nbytes)]
    assert call.target is not None
    start = -(-nbytes // ALIGNMENT) * ALIGNMENT
    return [(0, nbytes), (start, start + call.target.nbytes)]


def _nbytes(call: DeviceCall) -> int:
    return _ranges(call)[-1][1]
