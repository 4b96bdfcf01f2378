"""The scalars that each training step all-reduces with the gradients: the tally, and stop and failure flags."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import compress
from operator import not_
from typing import Any, NamedTuple

from mpi4py import MPI

from hpcdist.collectives.call import calls
from hpcdist.device import Accelerator, accelerator_of
from hpcdist.device.host_arrays import is_on_device
from hpcdist.device.transfers import on_host
from hpcdist.models.model import Tally
from hpcdist.mpi.failures import revoke_with_parent

# Indices into the buffer, which begins with a `Tally`. After `SCALARS` entries may come a flag per layer.
LOSS, CORRECT, WEIGHT, LABELLED, STOP, SQUARES, FAILED, NEWS, REPORT, SAVE, SCALARS = range(11)


class Flags(NamedTuple):
    """The flags that the ranks all-reduce after each step.

    Attributes:
        stop: The run is to stop.
        failed: The gradient must not be applied. A rank may give this as a scalar on its GPU.
        news: An unreadable sample was left out, or the model has a new warning.
        report: It is time for a progress line.
        save: It is time for a checkpoint.
    """

    stop: bool
    failed: bool
    news: bool
    report: bool
    save: bool


class Totals(NamedTuple):
    """The scalars of a step, over all ranks.

    Attributes:
        tally: The loss and the correct predictions of the global batch.
        local_squares: The sum of the squared norms of the ranks' gradients, if they were measured.
        flags: Those that any rank has set.
        unused: The layers for which no rank has a gradient.
    """

    tally: Tally
    local_squares: float
    flags: Flags
    unused: list[str]


class Control:
    """All-reduces the scalars of a step while its gradients are reduced. All methods are collective.

    Args:
        comm: All training ranks.
        buffer: `SCALARS` elements of float64, and one more for each of `tracked`.
        tracked: The layers whose use is tracked.
        has_shadow: Whether the last rank only listens to the all-reduce.
        **plan_options: Further arguments of `hpcdist.plan`.
    """

    def __init__(
        self, comm: MPI.Intracomm, buffer: Any, tracked: Sequence[str], has_shadow: bool, **plan_options: Any
    ) -> None:
        self._buffer = buffer
        self._tracked = tracked
        self._gpu = accelerator_of(buffer)
        self._pinned = self._gpu.pinned(buffer.size, buffer.dtype) if self._gpu else buffer
        self.plan = calls.plan_bucket(comm, buffer, "allreduce", may_have_shadow=has_shadow, **plan_options)
        self._overlaps = bool(self._gpu) or len(set(self.plan.topology)) > 1  # otherwise it takes a microsecond
        self._alarm = ShadowAlarm(comm) if has_shadow else None

    def start(self, tally: Tally, local_squares: Any, flags: Flags, used: Collection[str]) -> None:
        """Start the all-reduce of this rank's values."""
        stop = self._alarm.relay(flags.stop) if self._alarm else flags.stop
        numbers = [*tally, stop, local_squares, flags.failed, flags.news, flags.report, flags.save]
        numbers += map(used.__contains__, self._tracked)
        if self._gpu:
            self._upload(self._gpu, numbers)
        else:
            self._buffer[:] = numbers
        if self._overlaps:
            self.plan.start()

    def _upload(self, gpu: Accelerator, numbers: Sequence[Any]) -> None:
        """Write numbers on the host and on the GPU to the buffer, without waiting for the backward pass."""
        on_gpu = {index: number for index, number in enumerate(numbers[:SCALARS]) if is_on_device(number)}
        self._pinned[:] = [0 if index in on_gpu else number for index, number in enumerate(numbers)]
        gpu.current().copy(self._buffer, self._pinned)
        for index, number in on_gpu.items():
            self._buffer[index] = number

    def wait(self) -> Totals:
        """Return the totals. On a GPU, this is where the host waits for the device."""
        if self._overlaps:
            self.plan.wait()
        else:
            self.plan()
        buffer = on_host(self._buffer) if self._gpu else self._buffer
        sums = buffer.tolist()
        tally = Tally(sums[LOSS], sums[CORRECT], sums[WEIGHT], sums[LABELLED])
        unused = [*compress(self._tracked, map(not_, sums[SCALARS:]))]  # runs no Python for each layer
        flags = Flags(sums[STOP] > 0, sums[FAILED] > 0, sums[NEWS] > 0, sums[REPORT] > 0, sums[SAVE] > 0)
        return Totals(tally, sums[SQUARES], flags, unused)

    def close(self) -> None:
        """Free the plan."""
        self.plan.close()
        if self._alarm:
            self._alarm.close()


class ShadowAlarm:
    """Carries the shadow rank's stop request to rank 0 in a message.

    The all-reduce takes nothing from the shadow rank, so that the other ranks never wait while it saves.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = revoke_with_parent(comm.Dup(), comm)
        self._shadow = comm.size - 1
        self._request: MPI.Request | None = None

    def relay(self, stop: bool) -> bool:
        """Return this rank's stop flag. Rank 0 also raises its own for the shadow rank."""
        if self._comm.rank == self._shadow and stop and self._request is None:
            self._request = self._comm.Isend(b"", 0)
        return stop or (self._comm.rank == 0 and self._comm.Iprobe(self._shadow))

    def close(self) -> None:
        """Receive the message, if there is one, and free the communicator. Collective."""
        was_sent = self._comm.bcast(self._request is not None, self._shadow)
        if was_sent and self._comm.rank == 0:
            self._comm.Recv(bytearray(), self._shadow)
        if self._request is not None:
            self._request.Wait()
        self._comm.Free()
