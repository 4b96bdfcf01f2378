"""The stages that run a schedule through shared memory, when all ranks are on one node.

Each rank has one bounce buffer per communicator: a page with its barrier flag, three small slots, and three large ones.
The flag counts barriers across all calls, and selects the slot that a barrier protects. The first barrier of every call
protects a small slot that starts with the call's identity, so the ranks notice a mismatch before they write any output.

`DirectStage` executes any schedule that has a single step. A rank copies a piece of each chunk that it sends into a
lane of its slot. After a barrier, the receivers copy or reduce from there. Rank A may write piece i + 2 while rank B
still reads piece i, which is why there are three slots. Data that fits shares the small slot with the identity.

Large chunks can skip the copy into the slot. The lanes then hold their addresses, the receivers read the senders'
arrays with a system call, and a second barrier tells the senders that their arrays are free again.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hpcdist.algorithms.shared import two_shot
from hpcdist.device.buffers import address_of
from hpcdist.executor.compiled import POSITION
from hpcdist.executor.intranode import bounce_job
from hpcdist.executor.intranode.bounce_layout import HEAD, LINE, PIECE, SLOTS, SMALL
from hpcdist.executor.unbound.stage import CHECK_NAME, Elements, Stage
from hpcdist.executor.unbound.state import CHECK_HEADER, STAGE_WORDS
from hpcdist.kernels.machine_code import code_of
from hpcdist.schedule.ir import Schedule
from hpcdist.transport import barrier_flags
from hpcdist.transport.mpi import MpiTransport
from hpcdist.transport.shared_memory import views

SMALL_SLOT = SMALL + LINE  # bytes, including the header
LARGE_SLOTS = HEAD + -(-SLOTS * SMALL_SLOT // HEAD) * HEAD  # offset of the first large slot, on a page boundary
NBYTES = LARGE_SLOTS + SLOTS * PIECE  # of a rank's bounce buffer
MAX_LANE = 1 << 17  # bytes per piece of a chunk; short pieces let the sender and the receiver work at the same time
MAX_RANKS = PIECE // CHECK_HEADER  # every rank needs a lane that holds at least one number

# The words of a `DirectStage` that follow the common ones. Then come the rows of outgoing and of incoming chunks.
LANES, LANE, SENDS, RECEIVES, KEPT, REDUCED, REDUCED_LANE, REDUCE, REDUCTION = range(STAGE_WORDS, STAGE_WORDS + 9)
FIRST_ROW = STAGE_WORDS + 9
CHUNK, IN_LANE, SENDER, ROW = range(4)  # the words of a row
NO_CHUNK = -1

JOB = STAGE_WORDS  # the only further word of a `TwoShotStage`: the address of its `bounce_job`

DIRECT, SINGLE_COPY, TWO_SHOT = (
    ("executor.unbound.shared_loops", name) for name in ("direct", "single_copy", "two_shot")
)


class BounceBuffers:
    """The bounce buffers of all ranks of a communicator, and their flag barrier.

    Attributes:
        memory: This rank's bounce buffer. The reference keeps the shared allocation alive.
        addresses: Address of each rank's bounce buffer, which starts with its flag.
        barrier: The state of the barrier; see `barrier_flags`.
    """

    def __init__(self, transport: MpiTransport, memory: NDArray[np.uint8]) -> None:
        """Map the other ranks' parts of `memory`, a zero-filled shared allocation of `NBYTES` bytes per rank."""
        self.transport = transport
        self.memory: NDArray[np.uint8] | None = memory
        self.addresses = [*map(address_of, views(transport, memory, range(transport.size)))]
        self.barrier = barrier_flags.job(transport.rank, self.addresses, transport.crowded)


class DirectStage(Stage):
    """Checks that all ranks make the same call, and executes a single-step schedule through the bounce buffers."""

    def __init__(
        self, buffers: BounceBuffers, schedule: Schedule, elements: Elements, single_copy: bool = False
    ) -> None:
        """Encode this rank's transfers in `schedule`. A schedule without steps gives a stage that only checks.

        `single_copy` requires that the executor's `allow_single_copy` has been called, and that no rank's output
        overlaps the input that others read, as it would in an in-place `one_shot`.

        Raises:
            ValueError: If the schedule has several steps or messages of several chunks, or reduces only some ranks.
        """
        rank, size, chunks = buffers.transport.rank, schedule.size, schedule.chunks
        rows = [row for _, of_step in schedule.rows_of(rank) for row in of_step]
        reduced = [row.dst_chunk for row in rows if row.dst == rank and row.reduce]
        if (
            len(schedule.steps) > 1
            or any(row.count > 1 for row in rows)
            or reduced not in ([], reduced[:1] * (size - 1))
        ):
            raise ValueError(f"shared memory supports only direct schedules with one step, got {schedule.name}.")
        owner = schedule.contract.owner
        one_each = schedule.contract.kind in ("allgather", "relocate") and len(np.unique(owner)) == chunks
        lanes = 1 if one_each else chunks  # a rank that sends only one chunk needs only one lane
        sent = sorted({row.src_chunk % chunks for row in rows if row.src == rank != row.dst})
        received = [row for row in rows if row.dst == rank != row.src and not row.reduce]
        received.sort(key=lambda row: (row.src - rank) % size)  # so that the ranks start with different senders
        kept = schedule.supplied_by(rank) & schedule.delivered_to(rank) & bool(schedule.steps)
        kept[reduced + [row.dst_chunk for row in received]] = False
        self._buffers, self.single_copy = buffers, single_copy
        self._reduction = bounce_job.reduction(elements.dtype, size, elements.op, single_copy) if reduced else None
        lane = min(MAX_LANE, PIECE // lanes // CHECK_HEADER * CHECK_HEADER)
        words = [lanes, lane, len(sent), len(received), int(kept.argmax()) if kept.any() else NO_CHUNK]
        if self._reduction:
            words += [reduced[0], reduced[0] % lanes, self._reduction.code, self._reduction.row]
        else:
            words += [NO_CHUNK, 0, 0, 0]
        words += [word for chunk in sent for word in (chunk, chunk % lanes, rank)]
        words += [word for row in received for word in (row.dst_chunk, row.src_chunk % chunks % lanes, row.src)]
        super().__init__(schedule, elements, chunks, code_of(*(SINGLE_COPY if single_copy else DIRECT)).address, words)

    def waits_for(self, state: NDArray[np.int64]) -> str:
        """Name the first rank that has not been seen to reach the current barrier."""
        late = barrier_flags.late(self._buffers.barrier, range(self.schedule.size))
        piece = int(state[POSITION])
        if piece > 1 and self.single_copy:
            return f"waits for rank {late} to have read its parts"
        return f"waits for rank {late} to have reached {f'piece {piece}' if piece > 1 else CHECK_NAME}"


class TwoShotStage(Stage):
    """All-reduces a large array with the kernel of `bounce_job`. A check must precede it."""

    def __init__(self, buffers: BounceBuffers, elements: Elements) -> None:
        transport, nothing = buffers.transport, np.empty(0, elements.dtype)
        slots = [address + LARGE_SLOTS for address in buffers.addresses]
        self._reduction = bounce_job.reduction(elements.dtype, transport.size, elements.op)
        self.job = bounce_job.job(
            transport.rank, buffers.addresses, slots, self._reduction, nothing, nothing, transport.crowded
        )
        self.job[[bounce_job.LENGTH, bounce_job.WHOLE]] = PIECE, False
        super().__init__(two_shot(transport.size), elements, 1, code_of(*TWO_SHOT).address, [address_of(self.job)])

    def waits_for(self, state: NDArray[np.int64]) -> str:
        """Name the first rank that has not been seen to reach the current barrier."""
        late = barrier_flags.late(self.job, range(self.schedule.size))
        return f"waits for rank {late} to have {bounce_job.awaited(self.job)}"
