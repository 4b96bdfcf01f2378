"""The scalars that each training step all-reduces beside the gradients: the tally, and stop and failure flags."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from mpi4py import MPI

from hpcdist.collectives import calls
from hpcdist.device.transfers import on_host
from hpcdist.models.model import Tally
from hpcdist.mpi.failures import revoke_with_parent

# Indices into the buffer, which begins with a `Tally`. After `SCALARS` entries may come a flag per layer.
LOSS, CORRECT, WEIGHT, LABELLED, STOP, SQUARES, FAILED, SKIPPED, REPORT, SCALARS = range(10)


class Flags(NamedTuple):
    """What a rank needs all ranks to know after a step.

    Attributes:
        stop: The run is to stop.
        failed: The gradient must not be applied.
        skipped: An unreadable sample was left out.
        report: It is time for a progress line.
    """

    stop: bool
    failed: bool
    skipped: bool
    report: bool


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
        **how: Further arguments of `hpcdist.plan`.
    """

    def __init__(self, comm: MPI.Intracomm, buffer: Any, tracked: Sequence[str], has_shadow: bool, **how: Any) -> None:
        self._buffer = buffer
        self._tracked = tracked
        self.plan = calls.plan(comm, buffer, **how)
        self._alarm = ShadowAlarm(comm) if has_shadow else None

    def start(self, tally: Tally, local_squares: Any, flags: Flags, used: Collection[str]) -> None:
        """Start the all-reduce of this rank's values."""
        buffer = self._buffer
        buffer[LOSS] = tally.loss
        buffer[CORRECT] = tally.correct
        buffer[WEIGHT] = tally.weight
        buffer[LABELLED] = tally.labelled
        buffer[STOP] = self._alarm.relay(flags.stop) if self._alarm else flags.stop
        buffer[SQUARES] = local_squares
        buffer[FAILED] = flags.failed
        buffer[SKIPPED] = flags.skipped
        buffer[REPORT] = flags.report
        if self._tracked:
            buffer[SCALARS:] = [name in used for name in self._tracked]
        self.plan.start()

    def wait(self) -> Totals:
        """Return the totals. On a GPU, this is where the host waits for the device."""
        self.plan.wait()
        sums = on_host(self._buffer).tolist()
        unused = [name for name, users in zip(self._tracked, sums[SCALARS:], strict=True) if not users]
        flags = Flags(*(sums[index] > 0 for index in (STOP, FAILED, SKIPPED, REPORT)))
        return Totals(Tally(*sums[:STOP]), sums[SQUARES], flags, unused)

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
        if self._comm.bcast(self._request is not None, self._shadow) and self._comm.rank == 0:
            self._comm.Recv(bytearray(), self._shadow)
        if self._request is not None:
            self._request.Wait()
        self._comm.Free()
