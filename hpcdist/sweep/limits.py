"""Check a sweep's algorithms and memory needs, and skip measurements that would far exceed the time limit."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from mpi4py import MPI

from hpcdist.algorithms import SHARED, custom
from hpcdist.algorithms.table import family_of
from hpcdist.device.host import CPU
from hpcdist.device.paths import STAGED
from hpcdist.mpi.collective_errors import agree
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.lower import lower
from hpcdist.sweep.options import Options
from hpcdist.sweep.record import Record, of_library
from hpcdist.sweep.timing import SamplingBudget
from hpcdist.util.cgroups import available_memory
from hpcdist.util.sizes import format_bytes

BUFFERS = 2  # source and target
CHECK_BUFFERS = 2  # the rank's input values and the expected result
STAGING_BUFFERS = 2  # for the MPI library's all-reduce of device buffers, in each placement
STAGED_INBOXES = 2  # one for receiving and one for sending
SAMPLE = 16  # elements per chunk; enough to determine the ratio of inbox size to buffer size


def check_algorithms(comm: MPI.Intracomm, topology: Sequence[int], options: Options) -> None:
    """Check that every algorithm of a sweep exists for these ranks, and verify the user's own. Collective over `comm`.

    Raises:
        AgreedError: On all ranks, with the first mistake of each rank.
    """
    problem = None
    try:
        for name in _with_messages(options):
            if custom.is_custom(name):
                custom.verified(name, comm.size, topology)
            _inbox(options.schedule(name, topology), comm.rank)
    except ValueError as error:
        problem = str(error)
    agree(comm, problem is None, problem or "")


def _with_messages(options: Options) -> list[str]:
    """Return the hpcdist algorithms of a sweep that send their data as messages."""
    return [name for name in options.names if not of_library(name) and family_of(name).name != SHARED]


def check(comm: MPI.Intracomm, topology: Sequence[int], options: Options) -> None:
    """Check that every node has enough memory for the largest buffer size of a sweep. Collective over `comm`.

    Raises:
        AgreedError: On all ranks, naming the first rank of each node that has too little memory.
    """
    needs = comm.allgather(sum(needed(comm.rank, topology, options)))
    here = [rank for rank, node in enumerate(topology) if node == topology[comm.rank]]
    problem = None
    if comm.rank == here[0]:
        problem = _problem(len(here), sum(needs[rank] for rank in here), options, available_memory())
    agree(comm, problem is None, problem or "")


def needed(rank: int, topology: Sequence[int], options: Options) -> tuple[int, int]:
    """Estimate the minimum host memory, in bytes, that `rank` needs at the largest buffer size of a sweep.

    Returns (bytes of the data buffers, bytes of the plans' scratch buffers for incoming messages). A sweep on GPUs also
    needs host memory, to check results and to stage messages.
    """
    buffers, staged = BUFFERS, 1
    if options.device != CPU:
        buffers = options.check + STAGING_BUFFERS * options.library
        staged = STAGED_INBOXES * (STAGED in options.path)
    buffers += CHECK_BUFFERS * options.check
    inboxes = sum(_inbox(options.schedule(name, topology), rank) for name in _with_messages(options))
    plans = len(options.what.placements) * len(options.segments)  # per algorithm
    return buffers * options.max_bytes, int(plans * staged * inboxes * options.max_bytes)


def _inbox(schedule: Schedule, rank: int) -> float:
    """Return the scratch space that `rank` needs for incoming messages, as a fraction of the buffer size."""
    count = SAMPLE * schedule.chunks
    return lower(schedule, rank, ChunkMap.near_equal(schedule, count), count).inbox / count


def _problem(ranks: int, need: int, options: Options, available: int) -> str | None:
    if need <= available:
        return None
    return (
        f"--max-bytes {format_bytes(options.max_bytes)} needs at least {format_bytes(need)} on this node, for buffers "
        f"and scratch space of {ranks} rank{'s' if ranks > 1 else ''}, but only {format_bytes(available)} is "
        "available; use a smaller --max-bytes, fewer --algorithms or fewer ranks per node"
    )


GRACE = 10.0  # seconds by which the minimum number of calls may exceed the time limit, so slow links get measured


def extrapolate_seconds(records: Iterable[Record], nbytes: int) -> float:
    """Estimate the seconds per call at `nbytes` by linear extrapolation from the two largest sizes in `records`.

    Each size is represented by its fastest sample over all placements and segment sizes. Returns 0 without records.
    """
    us: dict[int, float] = {}
    for record in records:
        us[record.nbytes] = min(us.get(record.nbytes, record.time_us_min), record.time_us_min)
    if not us:
        return 0.0
    small, large = sorted(us)[-2:] if len(us) > 1 else 2 * [*us]
    slope = max(0.0, us[large] - us[small]) / max(1, large - small)
    return 1e-6 * (us[large] + slope * (nbytes - large))


def problem(seconds: float, effort: SamplingBudget) -> str | None:
    """Return the reason to skip an algorithm as too slow for the sweep's time limit, or None to measure it.

    `seconds` is the estimated time of one call.
    """
    needed = effort.fewest * seconds
    if needed <= effort.seconds + GRACE:
        return None
    return (
        f"it needs at least {effort.fewest} calls of about {seconds:.3g} s each; "
        f"use --time-limit {needed:.0f} to measure it"
    )
