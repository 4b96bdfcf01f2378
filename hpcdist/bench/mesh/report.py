"""`hpcdist bench mesh`: its options, its table, and timelines of a step."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.parallel.mesh import Mesh
from hpcdist.parallel.pipeline.order import Action, Cell, Order, cells_of
from hpcdist.parallel.pipeline.schedules import make
from hpcdist.parallel.pipeline.simulation import Costs, Played, Span, simulate
from hpcdist.util.sampling import Spread

BLOCKS, PLACED = "in blocks", "by hpcdist place"  # how ranks lie on hosts

EXPLANATION = """\
A mixture of experts learns the digits. Ranks have copies of the model, stages of a pipeline, and experts of a stage.
Each pass takes a given time, in which its tokens travel as well, so that many ranks can share few cores. "Foreseen" is
the pipeline in virtual time, without other messages and optimizer. Losses are compared with those of one rank. Medians
over steps, and the range of the middle 80 %.
"""


class Found(saved.Row):
    """Steps of one kind.

    Attributes:
        copies: Of the model.
        stages: Of its pipeline.
        sharers: Ranks that share out the experts of a stage.
        schedule: Of the pipeline.
        micro_batches: How many.
        passes: Seconds that a pass of a stage takes.
        foreseen: Seconds of a step in virtual time.
        seconds: Measured, on the slowest rank.
        different: The largest relative difference of a loss from that of one rank.
        spans: Of the last step: (rank, cell, start, end).
        placement: BLOCKS or PLACED.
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
        """Losses that are no longer the same to rounding."""
        return [f"losses differ from those of one rank by {self.different:.2g}"] if self.different > 1e-3 else []


Part = saved.Part[Found]
HEAD = (
    "copies x stages x sharers",
    "schedule",
    "micro-batches",
    "ranks",
    "foreseen",
    "measured",
    "over foreseen",
    "losses differ by",
)


def _lines(part: Part) -> Iterator[list[str]]:
    for row in part.rows:
        shape = f"{row.copies} x {row.stages} x {row.sharers}"
        times = f"{1e3 * row.foreseen:.4g} ms", f"{page.milliseconds(row.seconds)} ms"
        over = f"{row.seconds.median / row.foreseen:.3f}"
        yield [shape, row.schedule, str(row.micro_batches), row.placement, *times, over, f"{row.different:.1g}"]


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """The report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        body += [f"## {name}", "", *page.rows(HEAD, _lines(part))]
        body += [
            line
            for file in sorted(figures)
            if file.rsplit("-", 2)[0] == _slug(name)
            for line in _picture(file, figures)
        ]
    return page.page("Models that ranks share out", report, body, "")


def _picture(file: str, figures: Mapping[str, str]) -> list[str]:
    return page.picture("virtual time" if file.endswith("foreseen") else "a step", figures[file])


def _slug(name: str) -> str:
    return "-".join(name.replace(",", "").replace("/", "").split())


def draw(folder: Path, report: saved.Report[Part]) -> list[Path]:
    """A step of each kind as it was, and as it was foreseen."""
    from hpcdist.parallel.pipeline.plot import draw as picture

    files = []
    for name, part in report.parts.items():
        for number, row in enumerate(part.rows):
            order = make(row.schedule, row.stages, row.micro_batches)
            everybody = together(order, row)
            measured = [Span(rank, next(cells_of([text], name)), start, end) for rank, text, start, end in row.spans]
            end = max(span.end for span in measured)
            busy = sum(span.end - span.start for span in measured) / len(everybody.rows)
            for kind, played in (
                ("measured", Played(tuple(measured), end, 1 - busy / end, ())),
                ("foreseen", simulate(everybody, Costs(*[row.passes] * 3))),
            ):
                files.append(folder / f"{_slug(name)}-{number}-{kind}.png")
                picture(everybody, played, files[-1], "s")
    return files


def together(order: Order, row: Found) -> Order:
    """The order of all pipelines side by side, each with stages of its own numbers."""
    size = row.copies * row.stages * row.sharers
    places = [Mesh.of(size, rank, row.stages, row.sharers, row.copies) for rank in range(size)]
    return Order(
        order.name,
        tuple(tuple(moved(cell, each.samples[0], order) for cell in order.rows[each.stage]) for each in places),
        order.depth,
    )


def moved(cell: Cell, line: int, order: Order) -> Cell:
    """The same in another pipeline."""
    count = order.micro_batches
    return tuple(Action(stage + line * order.depth, kind, number + line * count) for stage, kind, number in cell)


KIND = Kind("mesh", "mesh", Part, text, draw)


def _measure(draft: Draft[Part], ranks: tuple[int, ...], hosts: tuple[int, ...], name: str, **asked: Any) -> None:
    links = {each: asked.pop(each) for each in ("rate", "racks", "rack_rate")}
    jobs.everywhere(draft, "hpcdist.bench.mesh.ranks", {**asked, "links": links}, ranks, hosts, name=name, **links)


command = options.verb(
    KIND,
    KIND.name,
    "Training steps for which ranks share out the model in all ways at once; on racks also as hpcdist place has them.",
    _measure,
    options.numbers("--ranks", "0", "Numbers of ranks on this machine; 0 for none.", none=True),
    options.numbers("--hosts", "8", "Numbers of virtual hosts, with a rank on each; 0 for none.", none=True),
    options.rate("1gbit"),
    options.RACKS,
    click.option("--stages", type=click.IntRange(1), default=2, show_default=True, help="Of a pipeline."),
    click.option("--sharers", type=click.IntRange(1), default=2, show_default=True, help="Of the experts of a stage."),
    click.option("--experts", type=click.IntRange(2), default=8, show_default=True, help="In each block."),
    click.option("--schedule", default="1f1b", show_default=True, help="Of the pipeline."),
    click.option("--micro-batches", type=click.IntRange(1), default=8, show_default=True, help="Parts of a batch."),
    click.option(
        "--milliseconds", type=click.FloatRange(0.1, 1e4), default=50.0, show_default=True, help="Of each pass."
    ),
    click.option("--steps", type=click.IntRange(1), default=20, show_default=True, help="How many are taken."),
    options.NAME,
)
