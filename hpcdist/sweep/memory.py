"""The memory of a sweep: how many plans may be open at once, and the check of the peak before the start."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI

from hpcdist.algorithms import layered
from hpcdist.algorithms.custom import is_compiled
from hpcdist.collectives.agree.signature import accumulator_format
from hpcdist.device import Accelerator
from hpcdist.device.accelerator import trim
from hpcdist.device.ipc_handles import SEEN_BY_MPI
from hpcdist.device.paths import HOST, STAGED
from hpcdist.mpi.collective_errors import agree
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.lower import lower
from hpcdist.schedule.program import Program
from hpcdist.schedule.segments import SEGMENT, segments_per_round
from hpcdist.sweep.collectives import ALLREDUCE, BLOCKING, IN_PLACE, PINGPONG
from hpcdist.sweep.contents import Point
from hpcdist.sweep.options import Options
from hpcdist.sweep.record import WHOLE, is_schedule
from hpcdist.util.host.cgroups import allocatable_memory, available_memory
from hpcdist.util.sizes import format_bytes, plural

BUFFERS = 2  # source and target
LIBRARY_BUFFERS = 2  # an allowance for the temporary buffers of the MPI library's collectives
OPEN_SCRATCH = 128 << 20  # bytes; the limit for the scratch memory of plans that are open together
OVERHEAD = 32 << 20  # bytes for bounce buffers, programs and blocks of test data
DEVICE_OVERHEAD = 4 << 20  # bytes for fill patterns and blocks of test data
PLOTTING = 128 << 20  # bytes for Matplotlib on rank 0
SAMPLE = 16  # elements per chunk; enough to determine the ratio of scratch size to buffer size


class MemoryUse(NamedTuple):
    """Bytes in host memory and on the GPU. Of the latter, explicit code takes `temporary` from CuPy's own pool."""

    host: int
    device: int = 0
    temporary: int = 0


def sample_program(schedule: Schedule, rank: int, staged: bool = False) -> Program:
    """Return the program of `rank` for a short buffer."""
    count = SAMPLE * schedule.chunks
    return lower(schedule, rank, ChunkMap.near_equal(schedule, count), count, staged=staged)


class Footprint:
    """Upper bounds on the memory that `rank` needs for the sweep of one collective on the data `paths`."""

    def __init__(self, rank: int, topology: Sequence[int], options: Options, paths: Sequence[str] = (HOST,)) -> None:
        self._options = options
        self._paths = [*paths]
        self._overhead = OVERHEAD + (PLOTTING if rank == 0 and (options.figure or options.ratios) else 0)
        self._is_layered = layered(topology)
        stand_ins = options.candidates_of_auto(topology)
        self._programs = [
            sample_program(options.schedule(name, topology), rank, staged)
            for name in (*options.with_messages, *stand_ins)
            for staged in {path == STAGED for path in paths}
        ]

    def most_open(self, point: Point) -> int:
        """Return the number of benchmark cases that may be open at once."""
        return max(1, OPEN_SCRATCH // max(point.nbytes, *self._scratch(point)))

    def peak(self, point: Point) -> MemoryUse:
        """Return the most memory in use while `point` is measured."""
        options = self._options
        cases = len(options.names) * len(options.segments) * len(self._paths) * len(options.what.placements)
        open_cases = min(cases, self.most_open(point))
        scratch = self._scratch(point)
        host = open_cases * scratch.host
        if (options.library or options.library_algorithms) and point.collective != PINGPONG:
            staging = 0 if HOST in self._paths else point.nbytes
            host = max(host, host - scratch.host + staging + LIBRARY_BUFFERS * point.nbytes)
        # Explicit code allocates what it receives, and blocking calls keep their workspace.
        workspaces = sum(name.startswith(BLOCKING) for name in options.names)
        buffers = (BUFFERS + bool(options.explicit) + workspaces) * point.nbytes
        if HOST in self._paths:
            return MemoryUse(self._overhead + host + buffers)
        on_device = DEVICE_OVERHEAD + open_cases * scratch.device + buffers
        return MemoryUse(self._overhead + host, on_device, point.nbytes if options.explicit else 0)

    def _scratch(self, point: Point) -> MemoryUse:
        """Return the most memory that one open case holds."""
        wide = accumulator_format(point.dtype, point.op, at_once=False)
        nbytes = wide.each * wide.dtype.itemsize * point.count
        accumulator = nbytes if nbytes > point.nbytes else 0
        if HOST in self._paths:
            partial_results = 0 if point.collective in (ALLREDUCE, PINGPONG) else nbytes
            inbox = max(self._host_inboxes(nbytes), default=0)
            return MemoryUse(accumulator + partial_results + max(inbox, self._unknown_inbox(nbytes)))
        pinned = [point.nbytes * (1 if IN_PLACE in self._options.what.placements else 2)]  # for staging MPI's call
        on_device = [self._unknown_inbox(nbytes)]
        for program in self._programs:
            boxes = (program.inbox + program.outbox) * nbytes // program.chunk_map.count
            if program.staged:
                pinned.append(boxes)
            if not program.staged or self._is_layered:  # within a node, messages may bypass the host
                on_device.append(program.inbox * nbytes // program.chunk_map.count)
        return MemoryUse(max(*pinned, self._unknown_inbox(2 * nbytes)), accumulator + max(on_device))

    def _host_inboxes(self, nbytes: int) -> Iterator[int]:
        """Yield the inbox size of each plan on host buffers, which works through a large buffer in rounds."""
        for program, asked in product(self._programs, self._options.segments):
            segment = SEGMENT if asked is None else asked or WHOLE
            chunks = program.schedule.chunks
            per_round = min(nbytes, chunks * segments_per_round(chunks, segment) * segment)
            yield program.inbox * per_round // program.chunk_map.count

    def _unknown_inbox(self, nbytes: int) -> int:
        """Return the inbox size of "shared" between nodes and of compiled code, whose schedules are not known yet."""
        own = [name for name in self._options.names if is_schedule(name)]
        is_unknown = any(map(is_compiled, own)) or (self._is_layered and own != self._options.with_messages)
        return nbytes if is_unknown else 0


def check(
    comm: MPI.Intracomm, topology: Sequence[int], need: MemoryUse, nbytes: int, accelerator: Accelerator | None
) -> None:
    """Check that each rank can have the memory that it will `need` for sizes up to `nbytes`. Collective over `comm`.

    Raises:
        AgreedError: On all ranks, naming the first rank of each node and the ranks of each GPU that are too small.
    """
    needs = comm.allgather(need.host)
    neighbours = [rank for rank, node in enumerate(topology) if node == topology[comm.rank]]
    problem = None
    if comm.rank == neighbours[0]:
        problem = _problem_on_node([needs[rank] for rank in neighbours])
    if accelerator:
        problem_on_gpu = _problem_on_gpu(comm, accelerator, need)
        problem = problem or problem_on_gpu
    agree(comm, problem is None, f"--max-bytes {format_bytes(nbytes)} needs {problem}; use a smaller --max-bytes")


def _problem_on_node(needs: Sequence[int]) -> str | None:
    if sum(needs) > (available := available_memory()):
        return (
            f"up to {format_bytes(sum(needs))} on this node, for buffers and scratch space of "
            f"{plural(len(needs), 'rank')}, but only {format_bytes(available)} is available"
        )
    if max(needs) > (allowed := allocatable_memory()):
        return f"up to {format_bytes(max(needs))} per rank, but `ulimit -v` leaves only {format_bytes(allowed)}"
    return None


def _problem_on_gpu(comm: MPI.Intracomm, accelerator: Any, need: MemoryUse) -> str | None:
    """Allocate the memory on trial. All ranks hold theirs at the same time, because they may share a GPU."""
    trials = [partial(accelerator.empty, need.device, np.uint8)]
    if accelerator.identity in SEEN_BY_MPI:  # no failed trial may stay in the pool
        trials = [partial(accelerator.shortfall, need.device), partial(_reserve, accelerator, need)]
    for allocate in trials:
        held = []
        with suppress(MemoryError):
            held.append(allocate())
        fits = comm.allgather(bool(held))
        held.clear()
        if not all(fits):
            break
    trim(accelerator, is_requested=False)
    if fits[comm.rank]:
        return None
    return f"up to {format_bytes(need.device)} on this rank's GPU, which has less than that free"


def _reserve(accelerator: Any, need: MemoryUse) -> object:
    """Allocate one block in each pool, which all sizes share. A later sweep of a study adds only what it lacks."""
    nbytes = need.device - need.temporary
    block = accelerator.empty(nbytes if nbytes > 2 * accelerator.unused_bytes() else need.temporary, np.uint8)
    return block, np.empty_like(block[: need.temporary])
