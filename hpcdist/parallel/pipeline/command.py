"""`hpcdist pipeline`: pipeline schedules as text and pictures, and what each of them costs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Table

from hpcdist.errors import ScheduleError
from hpcdist.parallel.pipeline.order import Cell, Order, read, text_of
from hpcdist.parallel.pipeline.schedules import NAMES, make
from hpcdist.parallel.pipeline.simulation import Costs, simulate
from hpcdist.util.lazy_group import CONTEXT
from hpcdist.util.parameters import options
from hpcdist.util.sampling import digits

_stages = click.option("--stages", type=click.IntRange(1, 1024), default=4, show_default=True, help="Ranks in a row.")
_micro_batches = click.option(
    "--micro-batches", type=click.IntRange(1, 4096), default=8, show_default=True, help="Parts of a batch."
)


def _cost(name: str, words: str, default: float | None) -> Callable:
    """What something takes."""
    allowed = click.FloatRange(min=0, max=1e9)
    return click.option(f"--{name}", type=allowed, default=default, show_default=default is not None, help=words)


_costs = options(
    _cost("forward", "Time of a rank's forward pass of a micro-batch, in any unit.", 1.0),
    _cost("input", "Of the gradient by its input.", 1.0),
    _cost("weight", "Of the gradient by its weights.", 1.0),
    _cost("transfer", "From one rank to the next.", 0.0),
    _cost("both", "Of a forward and a backward pass at the same time (their sum if not given).", None),
)


@click.group(context_settings=CONTEXT)
def pipeline() -> None:
    """Pipeline schedules as data: text, pictures, and what each of them costs."""


@pipeline.command()
@click.option("--schedule", required=True, help=f"{', '.join(NAMES)}, or a CSV file of torch.distributed.pipelining.")
@_stages
@_micro_batches
@_costs
@click.option("--format", "form", type=click.Choice(["text", "csv", "picture"]), default="text", show_default=True)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File to write to; a picture goes to pipeline.png if not given.",
)
def show(schedule: str, stages: int, micro_batches: int, form: str, out: Path | None, **costs: Any) -> None:
    """Print a schedule, or draw it.

    A row is a rank, a cell an action: 2F5 is the forward pass of micro-batch 5 through stage 2, B the backward pass,
    I and W its halves, by the input and by the weights. Empty cells are bubbles, if all actions took equally long.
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
    """An order as "csv", or as "text" to look at."""
    rows = _in_slots(order)
    if form == "csv":
        return "".join(f"{','.join(row)}\n" for row in rows)
    widest = max(len(cell) for row in rows for cell in row)
    lines = (" ".join(cell.ljust(widest) for cell in row).rstrip() for row in rows)
    return "".join(f"rank {rank}: {line}\n" for rank, line in enumerate(lines))


class _Slots(Costs):
    """Costs by which every cell takes one place."""

    def of(self, cell: Cell) -> float:
        """As many units as make one for a stage."""
        return self.forward


def _in_slots(order: Order) -> list[list[str]]:
    """The cells of each rank at their places, if each took one; the last of a row is not empty."""
    rows: list[list[str]] = [[] for _ in order.rows]
    for rank, cell, start, _ in simulate(order, _Slots(order.depth / len(order.rows))).spans:
        rows[rank] += [""] * (round(start) - len(rows[rank])) + [text_of(cell)]
    return rows


@pipeline.command()
@_stages
@_micro_batches
@_costs
def predict(stages: int, micro_batches: int, **costs: Any) -> None:
    """Predict what each schedule takes: time, the part of it in which ranks wait, and memory.

    Activations are the most micro-batches of which a rank keeps those of all its layers; parameters are 2 where each
    rank holds two parts of the model.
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
    click.echo(f"{stages} ranks, {micro_batches} micro-batches; without waiting it takes {digits(alone)}")
