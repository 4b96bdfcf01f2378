"""Executor for an all-reduce that is one kernel on the caller's stream. The GPUs of a node synchronize themselves.

See `kernels/allreduce.cu`. The host sends no message, and waits for the GPU only if a selection table has chosen this
algorithm instead of the caller.

The result has the bits of "shared". There are no logical operators, and only real floats can be averaged.

The workspace takes up to about 2 MiB per rank of the communicator, for each plan and once for the blocking calls.

Kernels that the ranks start in different orders must run concurrently: for more than a few such plans, raise
`CUDA_DEVICE_MAX_CONNECTIONS`. A kernel that is interrupted, or waits longer than 10 times `HPCDIST_TIMEOUT`, ends the
process's CUDA context, so that no later work uses a wrong result.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.device.accelerator import DeviceArray, Event, Stream
from hpcdist.device.buffers import address_of
from hpcdist.kernels import allreduce
from hpcdist.kernels.allreduce import ABORT, MISSING, blocks_for, parts_for
from hpcdist.kernels.device import Launch
from hpcdist.mpi.collective_errors import on_all
from hpcdist.transport.mpi import MpiTransport, progress_mpi
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until

TIMEOUTS = 10  # a kernel gives up after this many times HPCDIST_TIMEOUT, because that ends the CUDA context
NEVER_NS = 1 << 63


@dataclass
class _InUse:
    """The memory and the stream of the enqueued kernels, which are kept until those have finished."""

    control: NDArray[np.int32]
    stream: Any
    workspaces: list[DeviceArray] = field(default_factory=list)

    def drain(self) -> None:
        """Wait for the kernels, unless they have given up. No peer writes to this rank's workspace afterwards."""
        try:
            if not self.control[MISSING]:
                self.stream.record().wait()
        except BaseException:
            if self.control[ABORT]:  # the kernel's end on request is an error of CUDA
                return
            self.control[ABORT] = 1
            raise
        self.workspaces.clear()


class OneKernel:
    """The workspaces of a series of one-kernel all-reduces, which all ranks must enqueue in the same order."""

    def __init__(self, transport: MpiTransport, device: Any, tag: int, nbytes: int) -> None:
        """Allocate and map the workspaces. Collective.

        Args:
            transport: Its ranks must be on one node, with a GPU each and with peer access.
            device: This rank's `CudaAccelerator`.
            tag: The workspace stays allocated until all ranks have released this tag.
            nbytes: The size of the largest array.

        Raises:
            AgreedError: On all ranks, if one cannot allocate or map the memory.
        """
        self.rank = transport.rank
        self.size = transport.size
        self.device = device
        self._spins = not transport.oversubscribed
        self._timeout = TIMEOUTS * watchdog.timeout()

        def allocate() -> tuple[DeviceArray, NDArray[np.int32], object]:
            workspace = device.empty(allreduce.workspace_nbytes(blocks_for(nbytes), self.size), np.uint8)
            workspace.fill(0)
            device.current().record().wait()
            return workspace, device.pinned(2, np.int32), device.share(workspace)

        workspace, control, share = on_all(transport.comm, allocate)
        control.fill(0)
        transport.exported.setdefault(tag, []).append(workspace)
        shares = transport.exchange(share, "share their workspaces")
        mapped = on_all(transport.comm, lambda: [device.opened(share, np.uint8) for share in shares])
        self._in_use = _InUse(control, device.current(), [*mapped, workspace])
        self._control = control.data  # a memoryview is faster to index than an array
        self._addresses = [address_of(array) for array in mapped]
        self.close = weakref.finalize(self, self._in_use.drain)  # also at exit, before MPI_Finalize lets peers leave

    def bind(self, op: str, dtype: np.dtype) -> Launch:
        """Compile the kernel for a reduction, and return it for `enqueue`."""
        timeout_ns = int(min(1e9 * self._timeout, NEVER_NS))
        return allreduce.bind(op, dtype.name, address_of(self._in_use.control), timeout_ns, self.rank, self._addresses)

    def enqueue(self, launch: Launch, buffer: DeviceArray, out: DeviceArray) -> None:
        """Enqueue the all-reduce of the contiguous `buffer` into `out` on the current stream.

        Raises:
            TimeoutError: If an earlier kernel has given up.
        """
        if self._control[MISSING]:
            self.check()
        stream = self.device.current()
        in_use = self._in_use
        if stream.raw is not in_use.stream.raw:  # the kernels share the workspace, so they must not overlap
            stream.follow(in_use.stream.record())
            in_use.stream = stream
        nbytes = buffer.nbytes
        arguments = launch.words
        arguments[0] = out.data.ptr
        arguments[1] = buffer.data.ptr
        arguments[2] = buffer.size
        arguments[3] = parts_for(nbytes, self.size)
        launch.blocks = blocks_for(nbytes)
        stream.launch(launch)

    def check(self) -> None:
        """Raise TimeoutError if a kernel has given up."""
        if missing := self._control[MISSING]:
            awaited_rank = missing - 1  # the kernel adds 1, so that 0 means no rank
            outcome = "was aborted" if self._control[ABORT] else f"gave up after {self._timeout:g} s"
            raise TimeoutError(
                f"the all-reduce kernel of rank {self.rank} {outcome} while it waited for rank {awaited_rank}, "
                f"which ends this process's use of its GPU; the limit is {TIMEOUTS} times HPCDIST_TIMEOUT"
            )

    def is_done(self, event: Event) -> bool:
        """Return whether the work before `event` is complete. Raise TimeoutError if a kernel has given up."""
        progress_mpi()
        try:
            return event.done()
        finally:
            self.check()

    def wait(self) -> None:
        """Block until the work on the current stream is complete."""
        with watchdog.waiting(f"rank {self.rank} of {self.size} waits for its all-reduce kernel"):
            wait_until(partial(self.is_done, self.device.current().record()), self._spins)

    def abort(self) -> None:
        """Make the kernels that wait for a peer, now or later, give up."""
        self._control[ABORT] = 1


class OneKernelProgram(Bound):
    """A one-kernel all-reduce on fixed arrays. Unless it `waits`, calling it only enqueues the kernel.

    `start` uses a stream of the plan's own. On one stream, two kernels that the ranks had started in different orders
    would wait for each other.
    """

    executor = "gpu_one_kernel"
    outlives_free = True

    def __init__(self, group: OneKernel, op: str, buffer: DeviceArray, out: DeviceArray, waits: bool) -> None:
        self.group = group
        self._waits = waits
        self.requests = []
        self._where = f"rank {group.rank} of {group.size} in one_kernel ({op}, {buffer.dtype}, {buffer.nbytes} bytes"
        self._enqueue: Callable[[], object] = partial(group.enqueue, group.bind(op, buffer.dtype), buffer, out)
        self._event: Event
        super().__init__()

    @cached_property
    def stream(self) -> Stream:
        """The stream for `start`. Plans that all ranks start in the same order may be assigned the same one."""
        return self.group.device.high_priority_stream()

    def _run_whole(self) -> None:
        self._enqueue()
        if self._waits:
            self._event = self.group.device.current().record()
            self._complete()

    def _begin(self) -> None:
        self.stream.follow(self.group.device.current().record())
        with self.stream.made_current():
            self._enqueue()
        self._event = self.stream.record()

    def _attempt(self) -> bool:
        return self.group.is_done(self._event)

    def _fail(self, error: BaseException) -> None:
        self.group.abort()
        super()._fail(error)

    def _forget(self) -> None:
        self.group.close()
        self._enqueue = lambda: None

    def _position(self) -> int:
        return 0

    def describe(self) -> str:
        """Return the algorithm and the size."""
        return f"{self._where}, run {self._run}): waits for its kernel, which may be waiting for another rank's"
