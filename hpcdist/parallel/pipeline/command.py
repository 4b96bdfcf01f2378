"""The `hpcdist pipeline` command: print, plot and compare pipeline schedules.

`show` accepts `.csv`, `.tsv` and `.txt` files in UTF-8 or UTF-16, optionally gzipped.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Table

from hpcdist.parallel.pipeline import limits
from hpcdist.parallel.pipeline.order import Cell, Order, count_passes, format_cell, read
from hpcdist.parallel.pipeline.schedules import NAMES, make, passes_of
from hpcdist.parallel.pipeline.simulation import Costs, simulate
from hpcdist.util.host.cgroups import require_memory
from hpcdist.util.lazy_group import CONTEXT
from hpcdist.util.parameters import Finite, options, reported
from hpcdist.util.sampling import digits
from hpcdist.util.text_files import printable, read_text, suffix_of

SUFFIXES = (".csv", ".tsv", ".txt")
FEWER = "use fewer stages or micro-batches"

_stages = click.option("--stages", type=click.IntRange(1, 1024), default=4, help="Number of pipeline ranks.")
_micro_batches = click.option(
    "--micro-batches", type=click.IntRange(1, 4096), default=8, help="Number of micro-batches per step."
)


def _cost(name: str, text: str, default: float | None) -> Callable:
    """Return the click option `--name` for one of the simulated times, with the help text `text`."""
    allowed = Finite(min=0, max=1e9)
    return click.option(f"--{name}", type=allowed, default=default, help=text)


_costs = options(
    _cost("forward", "Time of one rank's forward pass per micro-batch. Use the same unit for all times.", 1.0),
    _cost("input", "Time that one rank takes to compute the input gradient of a micro-batch.", 1.0),
    _cost("weight", "Time that one rank takes to compute the weight gradients of a micro-batch.", 1.0),
    _cost("transfer", "Time to send an activation or its gradient to a neighbouring rank.", 0.0),
    _cost("both", "Time of an overlapped forward and backward pass (DualPipe). Default: the sum of their times.", None),
)


@click.group(context_settings=CONTEXT)
def pipeline() -> None:
    """Print, plot and compare pipeline-parallel schedules.

    In the table, p is the number of ranks, and v the stages per rank. F and B are the times of a forward and a backward
    pass. Zero-bubble (zb) schedules split B into the input gradient I and the weight gradient W, and fill the idle time
    (the bubble) with W. Memory is the peak number of micro-batches whose activations a rank holds.

    \b
        Schedule          Memory     Bubble
        gpipe             all        (p-1)(F+B)
        1f1b              p          (p-1)(F+B)
        interleaved:v     p+(p-1)/v  (p-1)(F+B)/v
        eager-1f1b        2p-1       (p-1)(F+B), with transfers hidden
        zb-h1             p          (p-1)(F+I-W), if W is shortest
        zb-h2             2p-1       none, if F=I=W and steps have no barrier
        interleaved-zb:v  p          less than with zb-h1
        zbv               p          less than with zb-h1
        dualpipe          p+1        see predict
        dualpipev         p+1/2      see predict

    help(hpcdist.parallel.pipeline.schedules) names their sources.
    """  # noqa: D301 - click reads \b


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
    help="Output format: aligned text, CSV for torch.distributed.pipelining, or a Gantt chart.",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Output file. Default: standard output, or pipeline.png for --format picture.",
)
@reported(OSError, ValueError)
def show(schedule: str, stages: int, micro_batches: int, form: str, out: Path | None, **costs: Any) -> None:
    """Print or plot a pipeline schedule.

    The output has one line per rank, listing its actions in order. 2F5 is the forward pass of micro-batch 5 on stage 2.
    B is a full backward pass, I the input gradient and W the weight gradient. Gaps are pipeline bubbles. The text and
    CSV formats assume that all actions take the same time; the timing options affect only the picture.

    In a CSV file, stages and micro-batches are numbered from 0 without gaps.
    """
    order = _load(schedule, stages, micro_batches, form == "picture")
    if form == "picture":
        from hpcdist.parallel.pipeline.plot import draw

        out = out or Path("pipeline.png")
        played = simulate(order, Costs(**costs))
        draw(replace(order, name=Path(order.name).stem), played, out)
        click.echo(f"drawn to {printable(out)}")
    elif out:
        out.write_text(_text(order, form))
    else:
        click.echo(_text(order, form), nl=False)


def _load(schedule: str, ranks: int, micro_batches: int, drawn: bool) -> Order:
    """Read a schedule file or build a named schedule, after checking that it is small enough to print or draw."""
    if suffix_of(Path(schedule)) in SUFFIXES:
        text = read_text(Path(schedule))
        _check_output(schedule, count_passes(text), drawn)
        order = read(text, schedule)
        _check_slots(schedule, len(order.rows), order.depth, drawn)
        return order
    passes = passes_of(schedule, ranks, micro_batches)
    limits.check_passes(schedule, ranks, passes)
    _check_output(schedule, passes, drawn)
    _check_slots(schedule, ranks, passes // micro_batches, drawn)
    return make(schedule, ranks, micro_batches)


def _check_output(name: str, passes: int, drawn: bool) -> None:
    if drawn and passes > limits.MAX_DRAWN:
        raise ValueError(
            f"{name}: stages x micro-batches is {passes}, but the limit for a picture is {limits.MAX_DRAWN}; {FEWER}"
        )
    require_memory(passes * limits.PASS_NBYTES, f"simulating {name}", FEWER)


def _check_slots(name: str, ranks: int, depth: int, drawn: bool) -> None:
    """Raise `ValueError` if a pipeline schedule with `depth` stages on `ranks` ranks is too large to print as text."""
    if not drawn and 2 * depth * ranks > limits.MAX_SLOTS:
        raise ValueError(
            f"{name}: {depth} stages on {ranks} ranks need more than the {limits.MAX_SLOTS} cells that can be "
            "printed; use fewer stages"
        )


def _text(order: Order, form: str) -> str:
    """Format a schedule as CSV or as aligned text, depending on `form`."""
    rows = _in_slots(order)
    if form == "csv":
        return "".join(f"{','.join(row)}\n" for row in rows)
    widest = max(len(cell) for row in rows for cell in row)
    lines = (" ".join(cell.ljust(widest) for cell in row).rstrip() for row in rows)
    return "".join(f"rank {rank}: {line}\n" for rank, line in enumerate(lines))


class _Slots(Costs):
    """Simulated costs that give every schedule entry the same duration, to align the printed schedule in columns."""

    def of(self, cell: Cell) -> float:
        """Return the same duration for every schedule entry, whatever its actions."""
        return self.forward


def _in_slots(order: Order) -> list[list[str]]:
    """Lay out a pipeline schedule as a table: one list of strings per rank, with one string per time step.

    A string is an action such as "2F5", or empty while the rank is idle. Trailing idle time is omitted.
    """
    rows: list[list[str]] = [[] for _ in order.rows]
    for rank, cell, start, _ in simulate(order, _Slots(order.depth / len(order.rows))).spans:
        rows[rank] += [""] * (round(start) - len(rows[rank])) + [format_cell(cell)]
    return rows


@pipeline.command()
@_stages
@_micro_batches
@_costs
@reported(ValueError)
def predict(stages: int, micro_batches: int, **costs: Any) -> None:
    """Predict the step time, idle time and memory use of every built-in pipeline schedule.

    In the output, "waiting" is the bubble fraction. "activations" is the peak activation memory of any rank, in
    micro-batches. "parameters" is the number of model replicas in the pipeline: 2 for dualpipe, otherwise 1.
    """
    if stages * micro_batches > limits.MAX_COMPARED:
        raise ValueError(
            f"--stages x --micro-batches is {stages * micro_batches}, but the limit is {limits.MAX_COMPARED}; {FEWER}"
        )
    require_memory(2 * stages * micro_batches * limits.PASS_NBYTES, "simulating the schedules", FEWER)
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
