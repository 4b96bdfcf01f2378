"""Plot the results of a sweep: bus bandwidth and latency against size, and speed-up over the MPI library."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator

from hpcdist.device.paths import HOST
from hpcdist.sweep import tune
from hpcdist.sweep.collectives import COLLECTIVES, IN_PLACE, NCCL_CALL
from hpcdist.sweep.record import CALL, Record, figure_paths, grouped, labels, of_library
from hpcdist.util import charts
from hpcdist.util.sampling import Spread

MODEL = "predicted"  # label of the dotted lines, each in the colour of its algorithm
OTHERS = "others"  # label of the thin grey lines
FASTEST = "fastest of hpcdist"  # label of the rings around the best time of an hpcdist algorithm
MAIN = ("ring", "halving_doubling", "binary_blocks")  # these always have the first colours
FEW = 3  # curves of hpcdist, up to which the predictions are drawn too
MOST_COLOURED = 6
BACKGROUND: dict[str, Any] = {"color": "0.78", "linewidth": 0.8, "zorder": 1}


def write(records: Sequence[Record], over_links: Path | None, over_library: Path | None) -> list[str]:
    """Plot a sweep's bus bandwidth and speed-up to files. Results are in place if the collective has any.

    Args:
        records: Results of one or more sweeps.
        over_links: File for the bus bandwidth plot, or None.
        over_library: File for the plot of the speed-up over the MPI library, or None.

    Returns:
        A comment line for each requested plot that has no data and was skipped.
    """
    shown = plotted(records)
    notes = []
    for path, draw, found, lacking in (
        (over_links, busbw, [record for record in shown if record.busbw], "the bus bandwidth of a single rank is 0"),
        (over_library, ratios, leading(shown), "it needs results of both hpcdist and the MPI library"),
    ):
        if path and found:
            charts.save(draw(found), figure_paths(path), bbox_inches="tight")
        elif path:
            notes.append(f"# note: {path} was not written because {lacking}")
    return notes


def plotted(records: Sequence[Record]) -> list[Record]:
    """Return the results that figures show: in place if the collective has any, and no nonblocking call of MPI."""
    in_place = {record.collective for record in records if record.placement == IN_PLACE}
    return [
        record
        for record in records
        if (record.placement == IN_PLACE or record.collective not in in_place)
        and record.algorithm != COLLECTIVES[record.collective].nonblocking
    ]


def busbw(records: Sequence[Record]) -> Figure:
    """Plot bus bandwidth beside latency, with one row per combination of ranks, dtype, operation and data path."""
    cases = grouped(records, _case).values()
    grid = charts.panels(2 * len(cases), (4.6, 3.6), (2.2, 0.4), sharey="col")
    styles = _styles(records)
    for (bandwidth, latency), panel in zip(grid, cases, strict=True):
        _curves(bandwidth, latency, panel, labels(records), styles)
    for (bandwidth, latency), panel in zip(grid, cases, strict=True):  # the rows' common scales are known now
        bandwidth.set(ylabel="bus bandwidth [GB/s]", ylim=(0, None))
        logarithmic(latency, "latency [us]")
        for axes in (bandwidth, latency):
            charts.over_sizes(axes, [record.nbytes for record in panel])
        _set_title(bandwidth, panel[0], records)
    order = [*styles, OTHERS, FASTEST, MODEL]
    return charts.finish(grid[0, 0].figure, _title(records), lambda line: order.index(str(line.get_label())))


def logarithmic(axes: Axes, label: str) -> None:
    """Give `axes` a logarithmic y axis with plain numbers."""
    axes.set(ylabel=label, yscale="log")
    low, high = axes.get_ylim()
    if high < 100 * low:  # the powers of ten alone may give a single label
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:,.7g}")


def ratios(records: Sequence[Record]) -> Figure:
    """Plot the time of the MPI library's call divided by the time of each hpcdist algorithm."""
    calls = {record.algorithm for record in records if record.algorithm.startswith(CALL)}
    library = calls.pop() if len(calls) == 1 else "the MPI library"
    cases = grouped(records, _case).values()
    grid = charts.panels(len(cases), (5.2, 4.0), (2.2, 0.4), sharey=True)
    for axes, panel in zip(grid.flat, cases, strict=False):
        _ratios(axes, panel)
        _set_title(axes, panel[0], records)
    for axes in grid[:, 0]:
        axes.set_ylabel(f"time of {library} / hpcdist")
    return charts.finish(grid[0, 0].figure, _title(records), lambda line: -np.asarray(line.get_ydata())[-1])


def leading(records: Sequence[Record]) -> list[Record]:
    """Select the results for the speed-up plot: the MPI library's, and each hpcdist algorithm that wins at some size.

    Only configurations in which both hpcdist and the MPI library were measured are included.
    """
    theirs = [record for record in records if record.algorithm.startswith(CALL)]
    panels = set(map(_case, theirs))
    ours = [each for each in tune.correct_records(records) if not of_library(each.algorithm) and _case(each) in panels]
    names = {(record.algorithm, record.segment_nbytes) for record in _winners(ours)}
    measured_cases = set(map(_case, ours))
    return [each for each in theirs if _case(each) in measured_cases] + [
        each for each in ours if (each.algorithm, each.segment_nbytes) in names
    ]


def _winners(records: Sequence[Record]) -> list[Record]:
    """Return the fastest correct result of an hpcdist algorithm for each panel and size."""
    ours = [record for record in tune.correct_records(records) if not of_library(record.algorithm)]
    points = grouped(ours, lambda record: (_case(record), record.nbytes)).values()
    return [min(found, key=lambda record: record.time_us_p50) for found in points]


def _is_one_place(records: Sequence[Record]) -> bool:
    return len({(record.ranks, record.nodes) for record in records}) == 1


def _set_title(axes: Axes, record: Record, records: Sequence[Record]) -> None:
    """Name what sets the panel of `record` apart from those of the other `records`."""
    where = "" if _is_one_place(records) else f"{_ranks(record)}, "
    if len({other.collective for other in records}) > 1:
        where = f"{COLLECTIVES[record.collective].words}, {where}"
    axes.set_title(f"{where}{_what(record)}", fontsize="medium", loc="left")


def _case(record: Record) -> tuple:
    return record.ranks, record.nodes, record.dtype, record.op, record.memory, record.path, record.collective


def _title(records: Sequence[Record]) -> str:
    """Return the figure title, which lists the settings that all panels share."""
    names = dict.fromkeys(COLLECTIVES[record.collective].words for record in records)
    what = " and ".join(names).capitalize() if len(names) <= 2 else "Collectives"
    placement = "in place where possible" if len({each.placement for each in records}) > 1 else records[0].placement
    where = f" on {_ranks(records[0])}" if _is_one_place(records) else ""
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


def _styles(records: Sequence[Record]) -> dict[str, dict[str, Any]]:
    """Return the style of each curve that stands out, in the order of the legend.

    Those are the winners, the three main algorithms and the libraries' calls, or all curves if they are few.
    """
    names, winners = labels(records), _winners(records)
    calls = [name for (algorithm, _), name in names.items() if algorithm.startswith(CALL) or algorithm == NCCL_CALL]
    wins = Counter(names[record.algorithm, record.segment_nbytes] for record in winners)
    at_largest = sorted(winners, key=lambda record: record.nbytes)[-1:]
    first = [names[record.algorithm, record.segment_nbytes] for record in at_largest]
    others = [name for name in names.values() if name not in calls]
    main = [name for name in MAIN if name in others]
    ranked = [*first, *main, *(name for name, _ in wins.most_common()), *others * (len(others) <= MOST_COLOURED)]
    coloured = [*dict.fromkeys(ranked)][:MOST_COLOURED]
    numbers = [*MAIN, *(name for name in coloured if name not in MAIN)] if main else coloured
    styles = {name: charts.style(numbers.index(name) % len(charts.COLOURS)) | {"linewidth": 1.8} for name in coloured}
    for number, name in enumerate(calls):
        styles[name] = charts.LIMIT | ({"marker": charts.MARKERS[number], "markersize": 4.5} if number else {})
    return styles


def _curves(
    bandwidth: Axes,
    latency: Axes,
    records: Sequence[Record],
    names: dict[tuple[str, int | None], str],
    styles: dict[str, dict[str, Any]],
) -> None:
    """Draw the curves of one row, given the labels and the styles of the whole figure."""
    curves = grouped(records, lambda record: (record.algorithm, record.segment_nbytes))
    is_few = sum(not of_library(algorithm) for algorithm, _ in curves) <= FEW
    for case, curve in curves.items():
        points = sorted(curve, key=lambda record: record.nbytes)
        sizes, name = [record.nbytes for record in points], names[case]
        style: dict[str, Any] = styles[name] | {"label": name} if name in styles else BACKGROUND | {"label": OTHERS}
        bandwidth.plot(sizes, [record.busbw for record in points], **style)
        latency.plot(sizes, [record.time_us_p50 for record in points], **style)
        if is_few and all(record.predicted_us for record in points):
            predicted = [record.predicted_us or 0.0 for record in points]
            latency.plot(sizes, predicted, label=MODEL, color=style["color"], linestyle=":", linewidth=0.9)
    if not is_few and (winners := _winners(records)):
        ring: dict[str, Any] = {
            "linestyle": "",
            "marker": "o",
            "markersize": 10,
            "fillstyle": "none",
            "color": "0.3",
            "label": FASTEST,
        }
        sizes = [record.nbytes for record in winners]
        latency.plot(sizes, [record.time_us_p50 for record in winners], **ring)


def _what(record: Record) -> str:
    path = "" if record.memory == HOST else f", {record.path}"
    return f"{record.dtype}, {record.op}{path}"
