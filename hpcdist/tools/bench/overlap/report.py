"""Command definition, result types and report tables of `hpcdist bench overlap`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import click

from hpcdist.algorithms import check
from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import ReportKind
from hpcdist.util.parameters import Parsed
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

SIZES = "256KiB,1MiB,4MiB,16MiB"
OURS, LIBRARY, WORK = "ours alone", "MPI_Iallreduce alone", "work alone"
# Display labels of the case names that are stored in the JSON report.
LABELS = {
    OURS: "hpcdist all-reduce alone",
    WORK: "computation alone",
    "calls before and after the work": "hpcdist, start() and wait() only",
    "test() after each piece": "hpcdist, polling with test()",
    "thread": "hpcdist, progress thread",
    "MPI_Iallreduce": "MPI_Iallreduce, no polling",
    "MPI_Iallreduce, MPI_Test after each piece": "MPI_Iallreduce, polling with MPI_Test",
}

EXPLANATION = """\
Each rank starts a non-blocking float32 all-reduce, runs single-threaded computation that takes about as long, and then
waits for the result. Columns are buffer sizes.

The percentages give the overlap: the time saved, as a fraction of the shorter of the two activities. At 100 %, both
together take as long as the longer one. At 0 %, they run sequentially, and below 0 % they slow each other down. Figures
are medians over rounds, with the 10th to 90th percentile in parentheses. The row below each percentage is the total
time.
"""


class OverlapResult(saved.Row):
    """How well a non-blocking all-reduce overlaps with computation, at one buffer size.

    Attributes:
        nbytes: Buffer size in bytes.
        algorithm: Name of the hpcdist algorithm used.
        products: Number of matrix products in the computation.
        seconds: Time on the slowest rank for each activity alone, and for both together in each progress mode.
        hidden: Time saved as a fraction of the shorter of all-reduce and computation, by progress mode.
        wrong: Number of incorrect result elements, summed over all ranks.
    """

    nbytes: int
    algorithm: str
    products: int
    seconds: dict[str, Spread]
    hidden: dict[str, Spread]
    wrong: int

    def problems(self) -> list[str]:
        """Return an error message if any result element was incorrect."""
        return [f"{format_bytes(self.nbytes)}: {self.wrong} wrong elements"] if self.wrong else []


Part = saved.ReportPart[OverlapResult]


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}", ""]
    yield from page.rows(["", *(format_bytes(each.nbytes) for each in part.rows)], _lines(part.rows))


def _lines(found: Sequence[OverlapResult]) -> Iterator[list[str]]:
    yield ["algorithm", *(each.algorithm for each in found)]
    yield ["rounds", *(str(each.seconds[WORK].count) for each in found)]
    for name in found[0].seconds:
        took = [f"{1e3 * each.seconds[name].median:.3g} ms" for each in found]
        if name in found[0].hidden:
            yield [LABELS.get(name, name), *(page.percent(each.hidden[name]) for each in found)]
        yield ["" if name in found[0].hidden else LABELS.get(name, name), *took]


text = page.by_part("Overlap of all-reduce and computation", EXPLANATION, _section, "All results were correct.")
KIND = ReportKind("overlap", "overlap", Part, text)

command = jobs.job_subcommand(
    KIND,
    "hpcdist.tools.bench.overlap.ranks",
    "Measure the overlap of all-reduce and computation with polling, a progress thread and MPI_Iallreduce.",
    options.sizes(SIZES),
    click.option(
        "--algorithm",
        type=Parsed("name", lambda text: text if text == "auto" else check(text)),
        default="auto",
        help="hpcdist all-reduce algorithm to use.",
    ),
    options.size(
        "--segment-bytes",
        None,
        "Size in bytes of the segments in which the all-reduce is pipelined.  [default: automatic]",
    ),
    options.integer(
        "--looks",
        20,
        "Number of test() or MPI_Test calls during the computation, in the variants that poll for progress.",
    ),
    options.local_ranks("2"),
    options.virtual_hosts("0"),
    options.rate("200mbit"),
    options.rounds(41),
    options.seconds(60, "Approximate time budget per buffer size, in seconds."),
    options.NAME,
)
