"""Command definition, result types and report table of `hpcdist bench replicas`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import click

from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import format_bytes

PLAIN, CHECKSUMS, DATA = WAYS = ("plain ranks", "replicas, logs of checksums", "replicas, logs of data")
# Display labels of the variant names that are stored in the JSON report.
LABELS = {PLAIN: "unreplicated", CHECKSUMS: "replicated, logging checksums", DATA: "replicated, logging data"}

EXPLANATION = """\
Each host runs one rank, and the ranks form replica groups. The **unreplicated** baseline is an all-reduce among the
first ranks of the groups only. In the **replicated** variants all ranks take part, and each group can tolerate the
failure of a minority of its replicas.

The variants alternate, and ratios are paired by round, with the 10th to 90th percentile in parentheses. **Predicted**
applies a cost model, fitted on the baseline's ranks, to the messages of each variant.
"""


class ReplicationResult(saved.Row):
    """Timing of a replicated (fault-tolerant) all-reduce, or of its unreplicated baseline, at one buffer size.

    Attributes:
        way: Variant: unreplicated, or replicated with a log of checksums or of data.
        nbytes: Buffer size in bytes.
        seconds: Time per all-reduce on the slowest rank.
        ratio: Time relative to the unreplicated all-reduce, paired by round.
        predicted: Seconds predicted by the cost model.
        sent: Bytes sent by the busiest rank.
    """

    way: str
    nbytes: int
    seconds: Spread
    ratio: Spread
    predicted: float
    sent: int


Part = saved.ReportPart[ReplicationResult]
HEAD = ("size", "variant", "measured", "predicted", "time relative to unreplicated", "sent by the busiest rank")


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}: {part.config.get('algorithm', '')}", ""]
    yield from page.rows(HEAD, map(_line, part.rows))


def _line(row: ReplicationResult) -> list[str]:
    times = (f"{digits(1e3 * each)} ms" for each in (row.seconds.median, row.predicted))
    return [
        format_bytes(row.nbytes),
        LABELS.get(row.way, row.way),
        *times,
        page.ratio(row.ratio),
        format_bytes(row.sent),
    ]


text = page.by_part("Cost of the replicated all-reduce", EXPLANATION, _section)
KIND = ReportKind("replicas", "replicas", Part, text)


def _measure(draft: Draft[Part], hosts: tuple[int, ...], rate: int, name: str, **asked: Any) -> None:
    os.environ.update(OMPI_MCA_mpi_ft_enable="1")  # replication requires a fault-tolerant MPI, even without failures
    jobs.run_jobs(draft, "hpcdist.tools.bench.replicas.ranks", asked, (), hosts, rate, name)


command = options.subcommand(
    KIND,
    KIND.name,
    "Compare the replicated, fault-tolerant all-reduce with an unreplicated one.",
    _measure,
    options.numbers(
        "--hosts",
        "6",
        "Comma-separated virtual host counts, with one rank per host. Each must be a multiple of --replicas.",
        least=3,
    ),
    options.rate("200mbit"),
    options.sizes("64KiB,1MiB,4MiB"),
    click.option(
        "--replicas", type=click.Choice([3, 5]), default=3, help="Number of ranks that replicate each logical rank."
    ),
    click.option("--algorithm", default="binary_blocks", help="All-reduce algorithm to use."),
    options.integer("--most", 20, "Maximum number of timing rounds per buffer size.", least=3),
    options.seconds(60.0),
    options.NAME,
)
