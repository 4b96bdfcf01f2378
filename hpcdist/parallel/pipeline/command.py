"""The `hpcdist pipeline` command: print, plot and compare pipeline schedules."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Table

from hpcdist.errors import ScheduleError
from hpcdist.parallel.pipeline.order import Cell, Order, format_cell, read
from hpcdist.parallel.pipeline.schedules import NAMES, make
from hpcdist.parallel.pipeline.simulation import Costs, simulate
from hpcdist.util.lazy_group import CONTEXT
from hpcdist.util.parameters import options
from hpcdist.util.sampling import digits

_stages = click.option(
    "--stages", type=click.IntRange(1, 1024), default=4, show_default=True, help="Number of pipeline ranks."
)
_micro_batches = click.option(
    "--micro-batches",
    type=click.IntRange(1, 4096),
    default=8,
    show_default=True,
    help="Number of micro-batches per step.",
)


def _cost(name: str, words: str, default: float | None) -> Callable:
    """Return a click option for one field of `Costs`."""
    allowed = click.FloatRange(min=0, max=1e9)
    return click.option(f"--{name}", type=allowed, default=default, show_default=default is not None, help=words)


_costs = options(
    _cost("forward", "Time of one rank's forward pass per micro-batch. Use the same unit for all times.", 1.0),
    _cost("input", "Time of one rank's input gradient per micro-batch.", 1.0),
    _cost("weight", "Time of one rank's weight gradient per micro-batch.", 1.0),
    _cost("transfer", "Time to send an activation or its gradient to a neighbouring rank.", 0.0),
    _cost("both", "Time of an overlapped forward and backward pass (DualPipe). Default: the sum of their times.", None),
)


@click.group(context_settings=CONTEXT)
def pipeline() -> None:
    """Print, plot and compare pipeline-parallel schedules."""


@pipeline.command()
@click.option(
    "--schedule",
    required=True,
    help=f"Schedule name ({', '.join(NAMES)}), or a .csv file in the format of torch.distributed.pipelining.",
)
@_stages
@_micro_batches
@_costs
@click.option(
    "--format",
    "form",
    type=click.Choice(["text", "csv", "picture"]),
    default="text",
    show_default=True,
    help="Output format: aligned text, CSV for torch.distributed.pipelining, or a Gantt chart.",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Output file. Default: standard output, or pipeline.png for --format picture.",
)
def show(schedule: str, stages: int, micro_batches: int, form: str, out: Path | None, **costs: Any) -> None:
    """Print or plot a pipeline schedule.

    Each row is a rank and each cell an action. 2F5 is the forward pass of micro-batch 5 on stage 2. B is a full
    backward pass, I the input gradient and W the weight gradient. Empty cells are pipeline bubbles. The text and CSV
    formats assume that all actions take the same time; the timing options affect only the picture.
    """
    try:
        path = Path(schedule)
        order = read(path.read_text(), path.stem) if path.suffix == ".csv" else make(schedule, stages, micro_batches)
        if form == "picture":
            from hpcdist.parallel.pipeline.plot import draw

            out = out or Path("pipeline.png")
            draw(order, simulate(order, Costs(**costs)), out)
            click.echo(f"drawn to {out}")
        elif out:
            out.write_text(_text(order, form))
        else:
            click.echo(_text(order, form), nl=False)
    except (ScheduleError, ValueError, OSError) as error:
        raise click.ClickException(str(error)) from None


def _text(order: Order, form: str) -> str:
    """Format a schedule as CSV or as aligned text, depending on `form`."""
    rows = _in_slots(order)
    if form == "csv":
        return "".join(f"{','.join(row)}\n" for row in rows)
    widest = max(len(cell) for row in rows for cell in row)
    lines = (" ".join(cell.ljust(widest) for cell in row).rstrip() for row in rows)
    return "".join(f"rank {rank}: {line}\n" for rank, line in enumerate(lines))


class _Slots(Costs):
    """Costs under which every cell takes exactly one time slot."""

    def of(self, cell: Cell) -> float:
        """Return the same time for every cell."""
        return self.forward


def _in_slots(order: Order) -> list[list[str]]:
    """Return each rank's cells by time slot, with empty strings for idle slots and no trailing idle slots."""
    rows: list[list[str]] = [[] for _ in order.rows]
    for rank, cell, start, _ in simulate(order, _Slots(order.depth / len(order.rows))).spans:
        rows[rank] += [""] * (round(start) - len(rows[rank])) + [format_cell(cell)]
    return rows


@pipeline.command()
@_stages
@_micro_batches
@_costs
def predict(stages: int, micro_batches: int, **costs: Any) -> None:
    """Predict the step time, idle time and memory use of every schedule.

    "waiting" is the bubble fraction. "activations" is the peak activation memory of any rank, in micro-batches.
    "parameters" is the number of model replicas in the pipeline: 2 for dualpipe, otherwise 1.
    """
    grid = Table("schedule")
    for head in ("time", "waiting", "activations", "parameters"):
        grid.add_column(head, justify="right")
    rows, skipped = [], []
    for name in NAMES:
        try:
            order = make(name, stages, micro_batches)
        except ValueError as error:
            skipped.append(str(error))
            continue
        played = simulate(order, Costs(**costs))
        copies = len(order.rank_of) // order.depth
        rows.append((played.seconds, name, f"{played.bubble:.1%}", f"{max(played.peaks):g}", f"{copies}"))
    for seconds, name, *others in sorted(rows):
        grid.add_row(name, digits(seconds), *others)
    Console().print(grid)
    for line in skipped:
        click.echo(line)
    alone = micro_batches * Costs(**costs).whole
    click.echo(f"{stages} ranks, {micro_batches} micro-batches; step time without bubbles: {digits(alone)}")
