"""Command, result rows, table and step timelines of `hpcdist bench mesh`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from hpcdist.parallel.mesh import Mesh
from hpcdist.parallel.pipeline.order import Action, Cell, Order, parse_cells
from hpcdist.parallel.pipeline.schedules import make
from hpcdist.parallel.pipeline.simulation import Costs, PipelineSimulation, Span, simulate
from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.util.sampling import Spread

BLOCKS, PLACED = "in blocks", "by hpcdist place"  # placements of ranks on hosts

EXPLANATION = """\
A mixture-of-experts model is trained on the digits data set with data parallelism (dp), pipeline parallelism (pp) and
expert parallelism (ep). Each pass is padded to a fixed duration, which includes its token exchange, so that many ranks
can share a few CPU cores. Step times are medians, with the 10th to 90th percentile in parentheses.

- **Placement** is the assignment of ranks to hosts: in rank order ("in blocks"), or optimized by `hpcdist place`.
- **Predicted** is the simulated time of the pipeline schedule, without other communication or the optimizer.
- **Loss difference** is the largest relative difference from the losses of a single-rank run.
"""


class MeshResult(saved.Row):
    """Training step times for one combination of data, pipeline and expert parallelism and one rank placement.

    Attributes:
        copies: Data-parallel degree.
        stages: Pipeline-parallel degree.
        sharers: Expert-parallel degree.
        schedule: Name of the pipeline schedule.
        micro_batches: Number of micro-batches per step.
        passes: Seconds per forward or backward pass of a pipeline stage.
        foreseen: Simulated seconds per step.
        seconds: Measured seconds per step on the slowest rank.
        different: Largest relative difference between the losses and those of a single-rank run.
        spans: Timeline of the last step, as (rank, passes executed, start, end) with times in seconds.
        placement: Assignment of ranks to hosts: in rank order (`BLOCKS`) or by `hpcdist place` (`PLACED`).
    """

    copies: int
    stages: int
    sharers: int
    schedule: str
    micro_batches: int
    passes: float
    foreseen: float
    seconds: Spread
    different: float
    spans: list[tuple[int, str, float, float]]
    placement: str = BLOCKS

    def problems(self) -> list[str]:
        """Return an error message if the losses differ from a single-rank run by more than rounding error."""
        return [f"losses differ from a single-rank run by {self.different:.2g}"] if self.different > 1e-3 else []


Part = saved.ReportPart[MeshResult]
HEAD = (
    "dp x pp x ep",
    "schedule",
    "micro-batches",
    "placement",
    "predicted",
    "measured",
    "measured / predicted",
    "loss difference",
)


def _lines(part: Part) -> Iterator[list[str]]:
    for row in part.rows:
        shape = f"{row.copies} x {row.stages} x {row.sharers}"
        times = f"{1e3 * row.foreseen:.4g} ms", f"{page.milliseconds(row.seconds)} ms"
        over = f"{row.seconds.median / row.foreseen:.3f}"
        yield [shape, row.schedule, str(row.micro_batches), row.placement, *times, over, f"{row.different:.1g}"]


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """Render the report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        body += [f"## {name}", "", *page.rows(HEAD, _lines(part))]
        for file in sorted(figures):
            if file.rsplit("-", 2)[0] == _slug(name):
                title = "Simulated timeline of a step" if file.endswith("foreseen") else "Measured timeline of a step"
                body += page.picture(title, figures[file])
    return page.page("Combined data, pipeline and expert parallelism", report, body, "")


def _slug(name: str) -> str:
    return "-".join(name.replace(",", "").replace("/", "").split())


def draw(folder: Path, report: saved.Report[Part]) -> list[Path]:
    """Draw the measured and the simulated timeline of a step for each result, and return the image paths."""
    from hpcdist.parallel.pipeline.plot import draw as picture

    files = []
    for name, part in report.parts.items():
        for number, row in enumerate(part.rows):
            order = make(row.schedule, row.stages, row.micro_batches)
            combined = together(order, row)
            measured = [Span(rank, next(parse_cells([text], name)), start, end) for rank, text, start, end in row.spans]
            end = max(span.end for span in measured)
            busy = sum(span.end - span.start for span in measured) / len(combined.rows)
            for kind, timeline in (
                ("measured", PipelineSimulation(tuple(measured), end, 1 - busy / end, ())),
                ("foreseen", simulate(combined, Costs(*[row.passes] * 3))),
            ):
                files.append(folder / f"{_slug(name)}-{number}-{kind}.png")
                picture(combined, timeline, files[-1], "s")
    return files


def together(order: Order, row: MeshResult) -> Order:
    """Replicate the pipeline schedule `order` for every parallel pipeline, so that one timeline can show all ranks.

    The benchmark result `row` gives the data-, pipeline- and expert-parallel degrees.
    """
    size = row.copies * row.stages * row.sharers
    places = [Mesh.of(size, rank, row.stages, row.sharers, row.copies) for rank in range(size)]
    return Order(
        order.name,
        tuple(tuple(moved(cell, each.samples[0], order) for cell in order.rows[each.stage]) for each in places),
        order.depth,
    )


def moved(cell: Cell, line: int, order: Order) -> Cell:
    """Return the passes in `cell`, one entry of a pipeline schedule, renumbered for parallel pipeline number `line`.

    Stage and micro-batch numbers are offset so that they stay distinct when several pipelines share one timeline.
    """
    count = order.micro_batches
    return tuple(Action(stage + line * order.depth, kind, number + line * count) for stage, kind, number in cell)


KIND = ReportKind("mesh", "mesh", Part, text, draw)


def _measure(draft: Draft[Part], ranks: tuple[int, ...], hosts: tuple[int, ...], name: str, **asked: Any) -> None:
    links = {each: asked.pop(each) for each in ("rate", "racks", "rack_rate")}
    jobs.run_jobs(draft, "hpcdist.tools.bench.mesh.ranks", {**asked, "links": links}, ranks, hosts, name=name, **links)


command = options.subcommand(
    KIND,
    KIND.name,
    "Time training with combined data, pipeline and expert parallelism. With --racks, also time the rank "
    "placement that `hpcdist place` recommends.",
    _measure,
    options.local_ranks("0"),
    options.virtual_hosts("8"),
    options.rate("1gbit"),
    options.RACKS,
    options.integer("--stages", 2, "Pipeline-parallel degree."),
    options.integer("--sharers", 2, "Expert-parallel degree: the number of ranks that split the experts of a stage."),
    options.integer("--experts", 8, "Number of experts per mixture-of-experts layer.", least=2),
    click.option("--schedule", default="1f1b", help="Name of the pipeline schedule."),
    options.integer("--micro-batches", 8, "Number of micro-batches per step."),
    options.real(
        "--milliseconds",
        50.0,
        "Minimum duration of each forward or backward pass, in milliseconds.",
        least=0.1,
        most=1e4,
    ),
    options.integer("--steps", 20, "Number of training steps to time."),
    options.NAME,
)
