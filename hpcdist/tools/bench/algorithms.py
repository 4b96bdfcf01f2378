"""`hpcdist bench algorithms`: how much of a link's rate each all-reduce algorithm uses."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

import click
import numpy as np
from numpy.typing import NDArray

import hpcdist
from hpcdist.algorithms import check
from hpcdist.sweep.collectives import ALLREDUCE, COLLECTIVES
from hpcdist.sweep.timing import SAMPLE_SECONDS, paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import rows_on_hosts
from hpcdist.tools.bench.harness.launch import place_of
from hpcdist.tools.bench.harness.links import DRAINED, tcp_ring
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, milliseconds, percent, ratio
from hpcdist.tools.bench.harness.verify import verify_sum
from hpcdist.tools.cluster import plan
from hpcdist.util.parameters import Listed, reported
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

LIBRARY, RAW = "MPI_Allreduce", "raw TCP"
METHOD = f"""{PAIRED} A sample repeats a call for about {1e3 * SAMPLE_SECONDS:.0f} ms.

- Each virtual host has one rank. An algorithm runs as a plan that sums a float32 array in place, and is verified first.
- **The use of the link** is the time to send 2(p-1)/p of the array at the link's rate, divided by the measured time.
  No all-reduce on p ranks can send less.
- **{RAW}** sends that many bytes to the next host, and shows what the links can carry.
- **{LIBRARY}** is the library's default algorithm. `hpcdist sweep --library-algorithms` times its others.

{DRAINED}"""


def rows(
    comm: MPI.Intracomm, algorithms: Sequence[str], sizes: Sequence[int], rate: int, rounds: int, seconds: float
) -> Iterator[Row]:
    """Yield a row for each size and algorithm."""
    with tcp_ring(comm, rate) as ring:
        for nbytes in sizes:
            sent = round(COLLECTIVES[ALLREDUCE].carried(comm.size) * nbytes)
            with ExitStack() as plans:
                cases = _verified(comm, algorithms, np.empty(nbytes // 4, np.float32), plans)
                cases[RAW] = partial(ring.exchange, sent)
                times = paired(comm, cases, rounds, seconds / len(sizes), before=ring.drain)
            for name, each in times.items():
                yield {
                    "size": format_bytes(nbytes),
                    "algorithm": name,
                    "time": milliseconds(each),
                    "use of the link": percent(8 * sent / rate / each),
                    f"over {LIBRARY}": ratio(each, times[LIBRARY]),
                }


def _verified(
    comm: MPI.Intracomm, algorithms: Sequence[str], x: NDArray, plans: ExitStack
) -> dict[str, Callable[[], object]]:
    from mpi4py import MPI

    cases: dict[str, Callable[[], object]] = {
        name: plans.enter_context(hpcdist.plan(comm, x, algorithm=name)) for name in algorithms
    }
    cases[LIBRARY] = partial(comm.Allreduce, MPI.IN_PLACE, [x, MPI.FLOAT])
    for name, call in cases.items():
        verify_sum(comm, name, x, call)
    return cases


@benchmark("bench", "algorithms", "Each algorithm's use of the links", METHOD)
@click.option(
    "--algorithms",
    type=Listed("names", check),
    default="ring,halving_doubling,binary_blocks",
    help="Comma-separated algorithms to measure.",
)
@options.sizes("1KiB,64KiB,1MiB,4MiB")
@options.numbers("--hosts", "6,8", "Comma-separated virtual host counts, with one rank per host.")
@options.rate("200mbit")
@options.rounds(11)
@options.seconds(120, "Approximate time for each host count, in seconds.")
def command(
    report: Report,
    algorithms: Sequence[str],
    sizes: Sequence[int],
    hosts: Sequence[int],
    rate: int,
    rounds: int,
    seconds: float,
) -> None:
    """Compare all-reduce algorithms on virtual hosts with the links' rate, raw TCP and MPI_Allreduce."""
    measure = partial(rows, algorithms=algorithms, sizes=sizes, rate=rate, rounds=rounds, seconds=seconds)
    for count in hosts:
        links = reported(ValueError)(plan.network)(count, rate)
        report.add(f"{count} hosts, {place_of(links)}", rows_on_hosts(measure, links))
