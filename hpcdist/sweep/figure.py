"""Plot the results of a sweep: bus bandwidth against size, and speed-up over the MPI library."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from hpcdist.device.paths import HOST
from hpcdist.sweep import tune
from hpcdist.sweep.collectives import COLLECTIVES, IN_PLACE
from hpcdist.sweep.record import CALL, Record, bandwidths, figure_paths, grouped, labels, of_library
from hpcdist.util import charts
from hpcdist.util.sampling import Spread

MODEL = "predicted"  # label of the dotted lines, each in the colour of its algorithm


Panel = Callable[[Axes, Sequence[Record]], None]


def write(records: Sequence[Record], over_links: Path | None, over_library: Path | None) -> list[str]:
    """Plot a sweep's bus bandwidth and speed-up to files. Results are in place if the collective has any.

    Args:
        records: Results of one or more sweeps.
        over_links: File for the bus bandwidth plot, or None.
        over_library: File for the plot of the speed-up over the MPI library, or None.

    Returns:
        A comment line for each requested plot that has no data and was skipped.
    """
    in_place, notes = {record.collective for record in records if record.placement == IN_PLACE}, []
    shown = [
        record
        for record in records
        if (record.placement == IN_PLACE or record.collective not in in_place)
        and record.algorithm != COLLECTIVES[record.collective].nonblocking
    ]
    for path, draw, found, lacking in (
        (over_links, busbw, [record for record in shown if record.busbw], "the bus bandwidth of a single rank is 0"),
        (over_library, ratios, leading(shown), "it needs results of both hpcdist and the MPI library"),
    ):
        if path and found:
            charts.save(draw(found), figure_paths(path), bbox_inches="tight")
        elif path:
            notes.append(f"# note: {path} was not written because {lacking}")
    return notes


def busbw(records: Sequence[Record]) -> Figure:
    """Plot the measured and predicted bus bandwidth of all algorithms, including the MPI library's."""
    return _panels(records, _busbw, "bus bandwidth [GB/s]")


def ratios(records: Sequence[Record]) -> Figure:
    """Plot the time of the MPI library's call divided by the time of each hpcdist algorithm."""
    calls = {record.algorithm for record in records if record.algorithm.startswith(CALL)}
    library = calls.pop() if len(calls) == 1 else "the MPI library"
    return _panels(records, _ratios, f"time of {library} / hpcdist")


def leading(records: Sequence[Record]) -> list[Record]:
    """Select the results for the speed-up plot: the MPI library's, and each hpcdist algorithm that wins at some size.

    Only configurations in which both hpcdist and the MPI library were measured are included.
    """
    theirs = [record for record in records if record.algorithm.startswith(CALL)]
    panels = set(map(_case, theirs))
    ours = [each for each in tune.correct_records(records) if not of_library(each.algorithm) and _case(each) in panels]
    points = grouped(ours, lambda record: (_case(record), record.nbytes)).values()
    fastest = [min(found, key=lambda record: record.time_us_p50) for found in points]
    names = {(record.algorithm, record.segment_nbytes) for record in fastest}
    measured_cases = set(map(_case, ours))
    return [each for each in theirs if _case(each) in measured_cases] + [
        each for each in ours if (each.algorithm, each.segment_nbytes) in names
    ]


def _panels(records: Sequence[Record], draw: Panel, unit: str) -> Figure:
    """Return a figure with one panel per combination of rank count, node count, dtype, operation and data path."""
    cases = list(dict.fromkeys(map(_case, records)))
    grid = charts.panels(len(cases), (5.2, 4.0), (2.2, 0.4), sharey=True)
    one_place = len({(record.ranks, record.nodes) for record in records}) == 1
    for axes, case in zip(grid.flat, cases, strict=False):
        panel = [record for record in records if _case(record) == case]
        draw(axes, panel)
        where = "" if one_place else f"{_ranks(panel[0])}, "
        if len({record.collective for record in records}) > 1:
            where = f"{COLLECTIVES[panel[0].collective].words}, {where}"
        axes.set_title(f"{where}{_what(panel[0])}", fontsize="medium", loc="left")
    for axes in grid[:, 0]:
        axes.set_ylabel(unit)
    return charts.finish(grid[0, 0].figure, _title(records, one_place), _legend_order)


def _case(record: Record) -> tuple:
    return record.ranks, record.nodes, record.dtype, record.op, record.memory, record.path, record.collective


def _title(records: Sequence[Record], one_place: bool) -> str:
    """Return the figure title, which lists the settings that all panels share."""
    names = dict.fromkeys(COLLECTIVES[record.collective].words for record in records)
    what = " and ".join(names).capitalize() if len(names) <= 2 else "Collectives"
    placement = "in place where possible" if len({each.placement for each in records}) > 1 else records[0].placement
    where = f" on {_ranks(records[0])}" if one_place else ""
    return f"{what}{where}, {placement.replace('_', ' ')} ({records[0].library})"


def _ranks(record: Record) -> str:
    """Format the rank and node counts, such as "8 ranks, 2 nodes"."""
    return f"{record.ranks} rank{'s'[: record.ranks > 1]}, {record.nodes} node{'s'[: record.nodes > 1]}"


def _ratios(axes: Axes, records: Sequence[Record]) -> None:
    names = labels(records)
    library = {record.nbytes: record for record in records if record.algorithm.startswith(CALL)}
    curves: dict[str, list[tuple[int, Spread]]] = {name: [] for name in names.values() if not name.startswith(CALL)}
    for record in sorted(records, key=lambda record: record.nbytes):
        if (name := names[record.algorithm, record.segment_nbytes]) in curves and record.nbytes in library:
            curves[name].append((record.nbytes, _speedup(library[record.nbytes], record)))
    charts.draw(axes, curves)
    charts.ratios(axes)


def _speedup(baseline: Record, record: Record) -> Spread:
    """Return the speed-up of hpcdist over the MPI library, with its range over the runs of --repeat."""
    (low, high), (least, most) = baseline.range, record.range
    return Spread(baseline.time_us_p50 / record.time_us_p50, low / most, high / least, record.runs)


def _busbw(axes: Axes, records: Sequence[Record]) -> None:
    names = labels(records)
    for number, (case, name) in enumerate(sorted(names.items(), key=lambda pair: pair[1].startswith(CALL))):
        line = sorted(
            (record.nbytes, record.busbw, _predicted(record))
            for record in records
            if (record.algorithm, record.segment_nbytes) == case
        )
        sizes, measured, predicted = zip(*line, strict=True)
        style = _style(name, number)
        axes.plot(sizes, measured, label=name, **style)
        if not np.isnan(predicted).any():
            axes.plot(sizes, predicted, label=MODEL, color=style["color"], linestyle=":", linewidth=0.9)
    axes.set_yscale("log")  # keeps the bandwidths at small sizes visible
    charts.over_sizes(axes, [record.nbytes for record in records])


def _what(record: Record) -> str:
    path = "" if record.memory == HOST else f", {record.path}"
    return f"{record.dtype}, {record.op}{path}"


def _predicted(record: Record) -> float:
    """Return the predicted bus bandwidth [GB/s], or NaN if there is no prediction."""
    if not record.predicted_us:
        return np.nan
    return bandwidths(record.nbytes, record.predicted_us * 1e-6, record.ranks, record.collective)[1]


def _style(name: str, number: int) -> dict[str, Any]:
    if name.startswith(CALL):
        return charts.LIMIT
    return charts.style(number) | ({"linestyle": "--"} if of_library(name) else {})


def _legend_order(line: Line2D) -> tuple[bool, float]:
    """Return the legend's sort key: highest final value first, and predictions last."""
    return line.get_label() == MODEL, -np.asarray(line.get_ydata())[-1]
