"""Command definition, result types and report table of `hpcdist bench ddp`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import ReportKind
from hpcdist.tools.bench.harness.jobs import run_jobs_with_torch
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

OURS, DDP, ALONE = "hpcdist", "DistributedDataParallel", "no messages"  # gradient synchronization methods
ROUNDING = 1e-3  # relative tolerance of the losses; the two methods reduce in different orders

EXPLANATION = """\
Each rank trains the same model on its own samples, alternating between hpcdist's PyTorch adapter and
DistributedDataParallel (DDP). DDP uses Gloo with `gradient_as_bucket_view=True`. **No communication** is the same step
without gradient synchronization.

Times are per step, until the optimizer has finished on the slowest rank. Figures are medians over rounds, with the 10th
to 90th percentile in parentheses.
"""


class DdpResult(saved.Row):
    """Training step times of one model with hpcdist, with PyTorch DDP and without gradient synchronization.

    Attributes:
        model: Model name.
        nbytes: Gradient size in bytes.
        seconds: Step time on the slowest rank, by synchronization method.
        ratio: hpcdist's step time divided by DDP's, paired by round.
        apart: Largest relative difference between the losses of hpcdist and DDP in the first steps.
    """

    model: str
    nbytes: int
    seconds: dict[str, Spread]
    ratio: Spread
    apart: float

    def problems(self) -> list[str]:
        """Return an error message if the losses of hpcdist and DDP differ by more than rounding error."""
        return [f"{self.model}: relative loss difference is {self.apart:.2g}"] if not self.apart < ROUNDING else []


class DdpSection(saved.ReportPart[DdpResult]):
    """Section of the DDP comparison report, with the results for one number of ranks or virtual hosts."""


def text(report: saved.Report[DdpSection], figures: Mapping[str, str]) -> str:
    """Render the report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        body += [f"## {name}", "", *page.rows(HEAD, _lines(part.rows))]
    return page.page("PyTorch adapter vs. DistributedDataParallel", report, body, "All losses matched up to rounding.")


HEAD = ("model", "gradient size", "no communication", DDP, OURS, "hpcdist time / DDP time")


def _lines(rows: Sequence[DdpResult]) -> Iterator[list[str]]:
    for row in rows:
        took = [f"{1e3 * row.seconds[variant].median:.4g} ms" for variant in (ALONE, DDP, OURS)]
        yield [row.model, format_bytes(row.nbytes), *took, page.ratio(row.ratio)]


KIND = ReportKind("ddp", "ddp", DdpSection, text)
measure = partial(run_jobs_with_torch, "hpcdist.tools.bench.ddp.ranks")

command = options.subcommand(
    KIND,
    "ddp",
    "Compare the step time of hpcdist.adapters.torch with DistributedDataParallel over Gloo.",
    measure,
    options.TORCH,
    options.local_ranks("2"),
    options.virtual_hosts("4"),
    options.rate("1gbit"),
    options.rounds(15, "Maximum number of timing rounds per model."),
    options.seconds(60, "Approximate seconds of measurement for each value of --ranks and --hosts."),
    options.NAME,
)
