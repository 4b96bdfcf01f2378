"""Check a sweep's algorithms, and skip measurements that would far exceed the time limit."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from mpi4py import MPI

from hpcdist.algorithms import custom
from hpcdist.collectives.run.explicit.function import functions_of
from hpcdist.functions.loading import why_unsupported
from hpcdist.mpi.collective_errors import agree
from hpcdist.mpi.deadlock import SLOWEST_MEMORY, SLOWEST_NETWORK
from hpcdist.schedule.cost import Model
from hpcdist.sweep.memory import sample_program
from hpcdist.sweep.options import Options
from hpcdist.sweep.record import Record, grouped
from hpcdist.sweep.timing import SamplingBudget

GRACE = 10.0  # seconds by which the minimum number of calls may exceed the time limit, so slow links get measured
SLOWER = 20  # times a whole buffer from each rank in turn, which is the most that a correct call should wait for


def check_algorithms(comm: MPI.Intracomm, topology: Sequence[int], options: Options) -> None:
    """Check that every algorithm of a sweep exists for these ranks, and verify the user's own. Collective over `comm`.

    Raises:
        AgreedError: On all ranks, with the first mistake of each rank.
    """
    problem = None
    try:
        for name in map(custom.as_explicit, filter(custom.is_code, options.algorithms)):
            functions_of(name)
            if custom.is_own_function(name):
                why_unsupported(name, comm.size)  # the declaration may fail
        for name in options.with_messages:
            if custom.is_custom(name):
                custom.verified(name, comm.size, topology)
            sample_program(options.schedule(name, topology), comm.rank)
    except ValueError as error:
        problem = str(error)
    agree(comm, problem is None, problem or "")


def longest_wait(model: Model, nbytes: int, ranks: int, nodes: int) -> float:
    """Return the seconds for which a correct function may wait. The model may have missed a slow link."""
    fitted = SLOWER * ranks * (model.alpha + nbytes * model.beta)
    return fitted + nbytes / (SLOWEST_MEMORY if nodes == 1 else SLOWEST_NETWORK)


def extrapolate_seconds(records: Iterable[Record], nbytes: int) -> float:
    """Estimate the seconds per call at `nbytes` by linear extrapolation from the two largest sizes in `records`.

    Each size is represented by its fastest sample over all placements and segment sizes. Returns 0 without records.
    """
    by_size = grouped(records, lambda record: record.nbytes)
    us = {size: min(record.time_us_min for record in rows) for size, rows in by_size.items()}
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
