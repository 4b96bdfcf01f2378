"""MPI program of `hpcdist bench overlap`: overlap computation with an all-reduce, with and without polling or a thread.

The computation is a series of single-threaded matrix products that takes about as long as the all-reduce. Each round
times, in rotating order, hpcdist's all-reduce alone, the MPI library's alone, the computation alone, and both together
in each variant. Overlap is the time saved over running them sequentially, as a fraction of the shorter of the two.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from hpcdist.collectives.call import calls
from hpcdist.collectives.plan.plan import Plan
from hpcdist.collectives.run.library.host import needs_send_buffer
from hpcdist.collectives.run.progress_thread import CALLS, THREAD
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, timed, together
from hpcdist.tools.bench.overlap.report import LIBRARY, OURS, WORK, OverlapResult, Part
from hpcdist.util.sampling import Spread

SIDE = 64  # matrix dimension; one product takes on the order of 10 microseconds
WARM_UP = 9  # calls


class Work:
    """Small matrix products that simulate an application's computation while an all-reduce is in flight."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        """Time one product on rank 0 and broadcast it, so that all ranks do equal work. Collective over `comm`."""
        self._left, self._right, self._out = (np.ones((SIDE, SIDE), np.float32) for _ in range(3))
        once = min(timed(partial(self.do, 1000, 1000)) for _ in range(WARM_UP)) / 1000
        self.seconds = comm.bcast(once)  # per product

    def do(self, products: int, piece: int, poll: Callable[[], object] | None = None) -> None:
        """Compute `products` matrix products, and call the polling function `look` after every `piece` products."""
        for done in range(1, products + 1):
            np.matmul(self._left, self._right, out=self._out)
            if poll and done % piece == 0:
                poll()


@dataclass(frozen=True)
class ProgressMode:
    """One way to make a non-blocking all-reduce progress during computation: polling, a thread, or neither.

    Attributes:
        name: Name under which the timing is stored.
        alone: Name of the baseline that runs the same all-reduce without computation.
        start: Starts the all-reduce.
        wait: Waits for its completion.
        look: Polls it at intervals during the computation; None for no polling.
    """

    name: str
    alone: str
    start: Callable[[], object]
    wait: Callable[[], object]
    look: Callable[[], object] | None = None


class _MpiIallreduce:
    """The MPI library's non-blocking all-reduce."""

    def __init__(self, comm: MPI.Intracomm, buffer: NDArray) -> None:
        self._comm, self._buffer, self._request = comm, buffer, MPI.REQUEST_NULL
        self._source = buffer.copy() if needs_send_buffer(comm.size, buffer.nbytes) else MPI.IN_PLACE

    def start(self) -> None:
        self._request = self._comm.Iallreduce(self._source, self._buffer, MPI.MAX)

    def test(self) -> None:
        self._request.Test()

    def wait(self) -> None:
        self._request.Wait()


def ways(comm: MPI.Intracomm, buffer: NDArray, plan: Plan) -> list[ProgressMode]:
    """Return the non-blocking all-reduce variants to compare.

    hpcdist's `plan` runs without polling, with polling and with a progress thread; MPI_Iallreduce runs without and with
    polling.
    """
    library = _MpiIallreduce(comm, buffer)
    return [
        ProgressMode("calls before and after the work", OURS, partial(plan.start, CALLS), plan.wait),
        ProgressMode("test() after each piece", OURS, partial(plan.start, CALLS), plan.wait, plan.test),
        ProgressMode("thread", OURS, partial(plan.start, THREAD), plan.wait),
        ProgressMode("MPI_Iallreduce", LIBRARY, library.start, library.wait),
        ProgressMode("MPI_Iallreduce, MPI_Test after each piece", LIBRARY, library.start, library.wait, library.test),
    ]


def hidden(alone: Sequence[float], work: Sequence[float], both: Sequence[float]) -> Spread:
    """Return the overlap achieved: the time saved as a fraction of the shorter of all-reduce and computation.

    The arguments are seconds per round for the all-reduce alone, the computation alone, and both together. The result
    is negative if running them together is slower than running them sequentially.
    """
    rows = zip(alone, work, both, strict=True)
    return Spread.of([(first + second - together) / min(first, second) for first, second, together in rows])


def measure(
    comm: MPI.Intracomm, nbytes: int, work: Work, looks: int, most: int, seconds: float, **how: Any
) -> OverlapResult:
    """Measure how well each non-blocking all-reduce variant overlaps with computation. Collective over `comm`.

    The operation is an in-place float32 maximum, so the result is the same after any number of calls.

    Args:
        comm: Communicator of the benchmark ranks.
        nbytes: Buffer size in bytes.
        work: Computation to overlap with the all-reduce.
        looks: Number of times that the polling variants test the all-reduce during the computation.
        most: Maximum number of rounds.
        seconds: Approximate time budget for all rounds.
        **how: Keyword arguments for `hpcdist.plan`.
    """
    count = max(1, nbytes // 4)
    buffer = np.arange(count, dtype=np.float32) + comm.rank
    plan = calls.plan(comm, buffer, op="max", **how)
    # Use the median, because a rate-limited link lets the first call through as a burst.
    each = comm.bcast(float(np.median([together(comm, plan) for _ in range(WARM_UP)])))
    products = max(1, round(each / work.seconds))
    piece = -(-products // looks)
    found = ways(comm, buffer, plan)
    cases: dict[str, Callable[[], object]] = {
        OURS: plan,
        LIBRARY: partial(_alone, next(mode for mode in found if mode.alone == LIBRARY)),
        WORK: partial(work.do, products, piece),
        **{mode.name: partial(_both, work, products, piece, mode) for mode in found},
    }
    number = max(3, min(most, int(seconds / (2 * each * len(cases)))))
    samples = rounds({name: partial(together, comm, call) for name, call in cases.items()}, range(number + 1))
    times = {name: values[1:] for name, values in samples.items()}  # the first round is a warm-up
    wrong = comm.allreduce(int(np.count_nonzero(buffer != np.arange(count, dtype=np.float32) + (comm.size - 1))))
    plan.close()
    shares = {mode.name: hidden(times[mode.alone], times[WORK], times[mode.name]) for mode in found}
    return OverlapResult(
        nbytes, plan.algorithm, products, {name: Spread.of(t) for name, t in times.items()}, shares, wrong
    )


def _alone(mode: ProgressMode) -> None:
    mode.start()
    mode.wait()


def _both(work: Work, products: int, piece: int, mode: ProgressMode) -> None:
    mode.start()
    work.do(products, piece, mode.look)
    mode.wait()


def work(
    found: ResultCollector[Part],
    sizes: Sequence[int],
    algorithm: str,
    segment_bytes: int | None,
    looks: int,
    rounds: int,
    seconds: float,
) -> None:
    """Measure the overlap of all-reduce and computation at every buffer size in `sizes`. Collective."""
    comm, how = found.comm, {"algorithm": algorithm, "segment_nbytes": segment_bytes}
    with threadpool_limits(1, "blas"):
        meanwhile = Work(comm)
        found.sizes(sizes, lambda nbytes, _: [measure(comm, nbytes, meanwhile, looks, rounds, seconds, **how)])


if __name__ == "__main__":
    rank_results.main(work, Part)
