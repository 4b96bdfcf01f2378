"""Single-node all-reduce of ordinary arrays through bounce buffers in shared memory.

One compiled function does the whole all-reduce. It implements only the `one_shot` and `two_shot` shared algorithms.
"""

from __future__ import annotations

from collections.abc import Hashable

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.buffers import address_of
from hpcdist.executor.intranode import bounce_job, bounce_layout
from hpcdist.executor.intranode.bounce_job import ADVANCE, BEGIN, DONE, PENDING, RUN
from hpcdist.executor.lifecycle import BLOCKED, IDLE, Bound
from hpcdist.kernels.machine_code import code_of
from hpcdist.schedule.ir import Schedule
from hpcdist.transport.barrier_flags import AT, MAX_POLLS
from hpcdist.transport.mpi import MpiTransport, give_mpi_a_turn
from hpcdist.transport.shared_memory import views


class BouncedProgram(Bound):
    """All-reduce of host arrays through shared bounce buffers. All ranks must be on one node and have Numba."""

    executor = "bounce_buffers"

    def __init__(
        self,
        schedule: Schedule,
        transport: MpiTransport,
        buffer: NDArray,
        out: NDArray,
        op: str,
        bounce: NDArray[np.uint8],
    ) -> None:
        """Bind the compiled all-reduce kernel to this rank's arrays. Not a collective call.

        Args:
            schedule: Schedule that the kernel implements, from `bounce_layout.schedule`.
            transport: Transport of the participating ranks.
            buffer: Input array. It is not modified unless it is also `out`.
            out: Output array.
            op: Reduction operator.
            bounce: This rank's bounce buffer, zero-filled before its first use. All ranks must pass the buffer with
                the same ID. Programs that share a bounce buffer must run one at a time, in the same order on all ranks.

        Raises:
            ValueError: If the kernel does not implement `schedule`.
        """
        if schedule != bounce_layout.schedule(transport.size, out.nbytes):  # compares the steps, not just the name
            raise ValueError(f"bounce buffers support only the built-in one_shot and two_shot, got {schedule.name}.")
        self.op, self.dtype, self.requests = op, out.dtype, []
        self._schedule, self._transport = schedule, transport
        self._pair = None if buffer.flags.aligned and out.flags.aligned else (buffer.reshape(-1), out.reshape(-1))
        if self._pair:
            buffer = out = np.empty(out.size, out.dtype)
        flags = [*map(address_of, views(transport, bounce, range(transport.size)))]
        slots = [flag + bounce_layout.HEAD for flag in flags]
        work = bounce_job.reduction(out.dtype, transport.size, op)
        self._job = bounce_job.job(transport.rank, flags, slots, work, buffer, out, transport.crowded)
        self._keep: tuple[object, ...] = (work, buffer, out, bounce)
        self._address = address_of(self._job)
        self._begin_kernel, self._advance, self._run_kernel = (code_of(*each).call for each in (BEGIN, ADVANCE, RUN))
        self._inner = out
        super().__init__()

    def __call__(self) -> None:
        """Run the all-reduce and block until the result is ready. Overridden to save a compiled call."""
        if self._state != IDLE:
            self._refuse()
        self._run += 1
        self._state = BLOCKED
        try:
            if self._pair:
                np.copyto(self._inner, self._pair[0])
            code = self._run_kernel(self._address, MAX_POLLS)
            while code == PENDING:
                give_mpi_a_turn()
                code = self._advance(self._address, MAX_POLLS)
            self._after(code == DONE)
        except BaseException as error:
            self._fail(error)
            raise
        self._state = IDLE

    def _begin(self) -> None:
        if self._pair:
            np.copyto(self._inner, self._pair[0])
        self._begin_kernel(self._address)

    def _attempt(self) -> bool:
        return self._after(self._advance(self._address, 1) == DONE)

    def _complete(self) -> None:
        while self._advance(self._address, MAX_POLLS) == PENDING:
            give_mpi_a_turn()
        self._after(True)

    def _after(self, done: bool) -> bool:
        """Return `done`, first copying the result to the caller's output if it was computed in a temporary array.

        A temporary is used if the caller's arrays are unaligned.
        """
        if done and self._pair:
            np.copyto(self._pair[1], self._inner)
        return done

    def _forget(self) -> None:
        self._keep, self._pair, self._inner = (), None, np.empty(0)

    def _position(self) -> Hashable:
        return self._waits_for()

    def _waits_for(self) -> str:
        """Describe the first rank that has not been seen to reach the current barrier."""
        rank = min(int(self._job[AT]), self._transport.size - 1)
        return f"rank {rank} to have {bounce_job.awaited(self._job)}"

    def describe(self) -> str:
        """Return one line for hang reports that names this all-reduce and the rank that it is waiting for."""
        where = f"rank {self._transport.rank} of {self._transport.size} in {self._schedule.name} ({self.op}"
        where += f", {self.dtype}, run {self._run})"
        return f"{where}: waits for {self._waits_for()}" if self.running else f"{where} is between two runs"
