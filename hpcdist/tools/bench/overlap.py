"""`hpcdist bench overlap`: how much of a non-blocking all-reduce is hidden behind computation."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, NDArray
from threadpoolctl import threadpool_limits

import hpcdist
from hpcdist.mpi.collective_errors import agree
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, milliseconds, percent
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

SIDE = 64  # of the matrices; one product takes about 10 microseconds
POLLS = 20
CALIBRATION_ROUNDS = 9
CALIBRATION_PRODUCTS = 1000

METHOD = f"""{PAIRED}

Each rank starts a non-blocking all-reduce, multiplies small matrices on one thread for about as long as hpcdist's
all-reduce takes, and waits for the result. The all-reduce is a float32 maximum, and each variant's result is checked
first. A sample is one call.

- **Progress** is what advances the all-reduce during the computation: nothing, {POLLS} evenly spaced calls of `test()`
  or `MPI_Test`, or hpcdist's progress thread.
- **Hidden** is the time saved, as a share of the shorter of the two activities. At 100 %, both together take as long as
  the longer one. At 0 %, they run one after the other, and below 0 % they slow each other down."""

Call = Callable[[], object]


def rows(comm: MPI.Intracomm, sizes: Sequence[int], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each size and each way to make progress."""
    with threadpool_limits(1, "blas"):
        for nbytes in sizes:
            yield from _rows_of_size(comm, nbytes, rounds, seconds)


def _rows_of_size(comm: MPI.Intracomm, nbytes: int, rounds: int, seconds: float) -> Iterator[Row]:
    from hpcdist.collectives.run.progress_thread import CALLS, THREAD

    base = np.arange(nbytes // 4, dtype=np.float32)
    buffer = base + comm.rank
    library = _Iallreduce(comm, buffer)
    plan = hpcdist.plan(comm, buffer, op="max")
    ours, theirs = f"hpcdist, {plan.algorithm}", "MPI_Iallreduce"
    product = partial(np.matmul, *np.ones((3, SIDE, SIDE), np.float32))  # the third matrix takes the result
    work = partial(compute, product, _products_during(comm, plan, product))
    variants: dict[tuple[str, str], Call] = {
        (ours, "none"): partial(_in_turn, partial(plan.start, CALLS), work, plan.wait),
        (ours, "polling"): partial(_in_turn, partial(plan.start, CALLS), partial(work, plan.test), plan.wait),
        (ours, "thread"): partial(_in_turn, partial(plan.start, THREAD), work, plan.wait),
        (theirs, "none"): partial(_in_turn, library.start, work, library.wait),
        (theirs, "polling"): partial(_in_turn, library.start, partial(work, library.test), library.wait),
    }
    together = {f"{name}, progress: {progress}": call for (name, progress), call in variants.items()}
    cases: dict[str, Call] = {ours: plan, theirs: partial(_in_turn, library.start, library.wait), **together}
    for name, call in cases.items():
        buffer[:] = base + comm.rank
        call()
        agree(comm, np.array_equal(buffer, base + (comm.size - 1)), f"wrong result of {name}")

    times = paired(comm, {**cases, "work": work}, rounds, seconds, fill=0)
    plan.close()
    for (name, progress), case in zip(variants, together, strict=True):
        yield {
            "size": format_bytes(nbytes),
            "all-reduce": name,
            "progress": progress,
            "all-reduce alone": milliseconds(times[name]),
            "computation alone": milliseconds(times["work"]),
            "both": milliseconds(times[case]),
            "hidden": percent(hidden(times[name], times["work"], times[case])),
        }


def hidden(allreduce: ArrayLike, work: ArrayLike, both: ArrayLike) -> NDArray:
    """Return the time that running both at once saves, as a share of the shorter activity."""
    return (np.add(allreduce, work) - both) / np.minimum(allreduce, work)


def compute(product: Call, products: int, poll: Call | None = None) -> None:
    """Call `product` `products` times, and `poll` at most `POLLS` times in between."""
    interval = -(-products // POLLS)
    for number in range(1, products + 1):
        product()
        if poll and number % interval == 0:
            poll()


def _products_during(comm: MPI.Intracomm, allreduce: Call, product: Call) -> int:
    """Return the number of products that take as long as the all-reduce. Collective."""

    def median(call: Call) -> float:  # a rate-limited link lets the first call through as a burst
        return float(np.median(paired(comm, {"call": call}, CALIBRATION_ROUNDS, fill=0)["call"]))

    product_seconds = median(partial(compute, product, CALIBRATION_PRODUCTS)) / CALIBRATION_PRODUCTS
    return max(1, round(median(allreduce) / product_seconds))


def _in_turn(*calls: Call) -> None:
    for call in calls:
        call()


class _Iallreduce:
    """The MPI library's non-blocking maximum of `buffer`, with a send buffer where that selects a better algorithm."""

    def __init__(self, comm: MPI.Intracomm, buffer: NDArray) -> None:
        from mpi4py import MPI

        from hpcdist.collectives.run.library.host import needs_send_buffer

        source: Any = buffer.copy() if needs_send_buffer(comm.size, buffer.nbytes) else MPI.IN_PLACE
        self._start = partial(comm.Iallreduce, source, buffer, MPI.MAX)
        self._request = MPI.REQUEST_NULL

    def start(self) -> None:
        self._request = self._start()

    def test(self) -> None:
        self._request.Test()

    def wait(self) -> None:
        self._request.Wait()


@benchmark("overlap", "overlap", "Overlap of all-reduce and computation", METHOD)
@options.sizes("256KiB,1MiB,4MiB,16MiB")
@options.local_ranks("2")
@options.virtual_hosts("0")
@options.rate("200mbit")
@options.rounds(41)
@options.seconds(60, "Approximate time for each size, in seconds.")
def command(
    report: Report,
    sizes: Sequence[int],
    ranks: Sequence[int],
    hosts: Sequence[int],
    rate: int,
    rounds: int,
    seconds: float,
) -> None:
    """Measure the overlap of all-reduce and computation with polling, a progress thread and MPI_Iallreduce."""
    measure_on(report, partial(rows, sizes=sizes, rounds=rounds, seconds=seconds), ranks, hosts, rate)
