"""Command definition, result types and report tables of `hpcdist bench pipelines`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.jobs import run_jobs
from hpcdist.util.sampling import Spread

EXPLANATION = """\
Each rank sleeps for the duration of its passes, so that many ranks can share a few CPU cores. Figures are medians over
rounds, with the 10th to 90th percentile in parentheses.

- **Predicted** is the simulated time of the same schedule, without communication. A measurement can be slightly faster:
  a real full backward pass sends the input gradient before it computes the weight gradient, whereas the simulator sends
  it afterwards.
- **Bubble** is the fraction of the time for which a rank is idle.
- **Peak activations** is the largest number of micro-batches whose activations a rank holds, counted in units of all
  its layers.
- **With experts**, forward and input-gradient passes also wait for token communication. **Exposed** is the resulting
  increase in batch time, as a fraction of the total wait. DualPipe computes one pass of a pair while the other waits.
"""


class PipelineResult(saved.Row):
    """Measured and simulated batch time of one pipeline schedule.

    Attributes:
        schedule: Name of the schedule.
        micro_batches: Number of micro-batches per batch.
        foreseen: Simulated seconds per batch.
        seconds: Measured seconds per batch on the slowest rank.
        busy: Compute seconds per rank and batch.
        activations: Peak number of micro-batches whose activations a rank holds.
        tokens: Seconds per rank and batch spent waiting for expert communication.
    """

    schedule: str
    micro_batches: int
    foreseen: float
    seconds: Spread
    busy: float
    activations: float
    tokens: float = 0.0


class PipelinesSection(saved.ReportPart[PipelineResult]):
    """Section of the pipeline schedule report, with the results for one number of ranks or virtual hosts."""


def text(report: saved.Report[PipelinesSection], figures: Mapping[str, str]) -> str:
    """Render the report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        body += [f"## {name}", "", *page.rows(HEAD, _lines([row for row in part.rows if not row.tokens]))]
        if any(row.tokens for row in part.rows):
            body += [f"## {name}, with experts", "", *page.rows(EXPOSED, _exposed(part.rows))]
    return page.page("Pipeline schedules", report, body, "")


HEAD = (
    "schedule",
    "micro-batches",
    "predicted",
    "measured",
    "measured / predicted",
    "predicted bubble",
    "measured bubble",
    "peak activations",
)


def _lines(rows: Sequence[PipelineResult]) -> Iterator[list[str]]:
    for row in sorted(rows, key=lambda row: (row.micro_batches, row.foreseen)):
        took, waits = row.seconds, [1 - row.busy / seconds for seconds in (row.foreseen, row.seconds.median)]
        ratio = f"{took.median / row.foreseen:.3f} ({took.low / row.foreseen:.3f} to {took.high / row.foreseen:.3f})"
        times = [f"{1e3 * seconds:.4g} ms" for seconds in (row.foreseen, took.median)]
        parts = [f"{100 * part:.1f} %" for part in waits]
        yield [row.schedule, str(row.micro_batches), *times, ratio, *parts, f"{row.activations:g}"]


EXPOSED = ("schedule", "micro-batches", "expert communication", "exposed, predicted", "exposed, measured")


def _exposed(rows: Sequence[PipelineResult]) -> Iterator[list[str]]:
    """Yield a table row per pipeline schedule with the share of mixture-of-experts traffic that it fails to hide."""
    without = {(row.schedule, row.micro_batches): row for row in rows if not row.tokens}
    for row in sorted((row for row in rows if row.tokens), key=lambda row: row.foreseen):
        other = without[row.schedule, row.micro_batches]
        more = row.foreseen - other.foreseen, row.seconds.median - other.seconds.median
        parts = [f"{100 * each / row.tokens:.1f} %" for each in more]
        yield [row.schedule, str(row.micro_batches), f"{1e3 * row.tokens:.4g} ms", *parts]


KIND = ReportKind("pipelines", "pipelines", PipelinesSection, text)


def measure(
    draft: Draft[PipelinesSection], ranks: tuple[int, ...], hosts: tuple[int, ...], rate: int, name: str, **asked: Any
) -> None:
    """Run one benchmark job per local rank count in `ranks`, then one per virtual host count in `hosts`."""
    run_jobs(draft, "hpcdist.tools.bench.pipelines.ranks", asked, ranks, hosts, rate, name)


command = options.subcommand(
    KIND,
    "pipelines",
    "Time pipeline schedules with fixed-duration passes, and compare them with the pipeline simulator.",
    measure,
    options.local_ranks("4"),
    options.virtual_hosts("0"),
    options.rate("1gbit"),
    options.numbers("--micro-batches", "16,64", "Comma-separated numbers of micro-batches per batch."),
    options.real(
        "--milliseconds",
        20.0,
        "Duration of a rank's forward pass, and of each half of its backward pass, in milliseconds.",
        least=0.1,
        most=1e4,
    ),
    options.real(
        "--traffic",
        1.0,
        "Simulated mixture-of-experts communication time per pass, as a multiple of the pass's compute time. "
        "0 skips the measurements with experts.",
        least=0,
        most=10,
    ),
    options.size("--nbytes", "64KiB", "Size in bytes of the activations sent from one pipeline stage to the next."),
    options.rounds(3, "Number of times to measure each pipeline schedule."),
    options.NAME,
)
