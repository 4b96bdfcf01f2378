"""Command definition, result type and report tables of `hpcdist bench reproducible`."""

from __future__ import annotations

import click

from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import ReportKind
from hpcdist.util.sampling import Spread

EXPLANATION = """\
Both versions of an operation run in each round, in alternating order. A time is that of the slowest rank. Figures are
medians over rounds, and ratios are paired by round, with the 10th to 90th percentile in parentheses.

- **All-reduce** is a blocking call on float32, with `algorithm="reproducible"` and with `"auto"`.
- **`global_sum`** adds a million doubles per rank, and is compared with `np.sum` and an all-reduce of its result.
- **A training step** has 8 micro-batches of 16 samples and one thread per rank, with `--reproducible` and with
  `--accumulate`. The last two run only on one node.
"""


class Cost(saved.Row):
    """The seconds of an operation as usual and in its reproducible version, and their ratio."""

    operation: str
    usual: Spread
    reproducible: Spread
    ratio: Spread


Part = saved.ReportPart[Cost]


def _section(name: str, part: Part) -> list[str]:
    lines = (
        [
            row.operation,
            *(f"{1e3 * each.median:.4g} ms" for each in (row.usual, row.reproducible)),
            page.ratio(row.ratio),
        ]
        for row in part.rows
    )
    return [f"## {name}", "", *page.rows(("operation", "usual", "reproducible", "ratio"), lines)]


text = page.by_part("The cost of reproducible results", EXPLANATION, _section, "All operations ran.")
KIND = ReportKind("reproducible", "reproducible", Part, text)

command = jobs.job_subcommand(
    KIND,
    "hpcdist.tools.bench.reproducible.ranks",
    "Compare reproducible all-reduces, sums and training steps with the usual ones.",
    options.sizes("4,256,4KiB,16KiB,64KiB,256KiB,1MiB,4MiB,16MiB"),
    options.numbers("--ranks", "2", "Comma-separated rank counts to run on this machine, or 0.", none=True),
    options.numbers("--hosts", "6", "Comma-separated virtual host counts, one rank per host, or 0.", none=True),
    options.rate("200mbit"),
    options.rounds(41),
    options.seconds(8, "Approximate time budget per operation, in seconds."),
    click.option("--model", default="convnet", help="The model of the training step."),
    click.option("--data", default="digits", help="Its data set."),
    options.NAME,
)
