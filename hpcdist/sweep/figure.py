"""Plot the results of a sweep: bus bandwidth and latency against size, and speed-up over the MPI library."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator

from hpcdist.algorithms.custom import MAIN, is_explicit, is_own_function
from hpcdist.device.paths import AWARE, HOST, STAGED
from hpcdist.sweep import kinds, tune
from hpcdist.sweep.collectives import COLLECTIVES, OF_NCCL
from hpcdist.sweep.record import (
    CALL,
    FIXED,
    Record,
    by_route,
    compared,
    figure_paths,
    grouped,
    is_paired,
    is_schedule,
    labels,
    leaders,
    named,
    of_library,
    ranked,
    short_names,
    slow_motion_notes,
    speedup,
)
from hpcdist.sweep.styles import Style, is_baseline, styles_of
from hpcdist.util import charts
from hpcdist.util.sampling import Spread

MODEL = "predicted"  # label of the dotted lines, each in the colour of its algorithm
OTHERS = "others"  # label of the thin grey lines
FASTEST = "clearly fastest of its kind"  # label of the rings around the best time on the engine, or of plain code
UNPAIRED = "not known to be from the same rounds"
BANDS = "Bands show the spread of the samples"
FEW = 3  # curves of hpcdist, up to which the predictions are drawn too
MOST_COLOURED = 6
BACKGROUND: dict[str, Any] = {"color": "0.78", "linewidth": 0.8, "zorder": 1}
STAGED_CALL: Style = {"color": "0.5", "linestyle": (0, (5, 2, 1, 2, 1, 2)), "linewidth": 1.3}
RING: Style = {"linestyle": "", "marker": "o", "markersize": 10, "fillstyle": "none", "color": "0.3", "label": FASTEST}


class Curve(NamedTuple):
    """The results of one variant of an algorithm, by size."""

    algorithm: str
    points: list[Record]
    style: Style


def write(
    records: Sequence[Record], over_links: Path | None, over_library: Path | None, gpus: Sequence[str] = ()
) -> list[str]:
    """Plot a sweep's bus bandwidth and speed-up to files. Results are in place if the collective has any.

    Args:
        records: Results of one or more sweeps.
        over_links: File for the bus bandwidth plot, or None.
        over_library: File for the plot of the speed-up over the MPI library, or None.
        gpus: The models of the GPUs, for the title.

    Returns:
        A comment line for each requested plot that has no data and was skipped.
    """
    wrong = {row.algorithm for row in records if row.wrong and is_own_function(row.algorithm)}
    shown = compared([row for row in records if row.algorithm not in wrong])
    notes = [f"# note: the figures leave out {name}, which is WRONG" for name in sorted(wrong)]
    for path, draw, found, lacking in (
        (over_links, busbw, [record for record in shown if record.busbw], "the bus bandwidth of a single rank is 0"),
        (over_library, ratios, leading(shown), "it needs results of both hpcdist and the MPI library"),
    ):
        if path and found:
            charts.save(
                draw(found, gpus, styles_of(row.algorithm for row in records)), figure_paths(path), bbox_inches="tight"
            )
        elif path:
            notes.append(f"# note: {path} was not written because {lacking if shown else 'no result is right'}")
            for stale in figure_paths(path) if wrong else ():  # drawn before the function had failed
                stale.unlink(missing_ok=True)
    return notes


def busbw(records: Sequence[Record], gpus: Sequence[str] = (), styles: Mapping[str, Style] | None = None) -> Figure:
    """Plot bus bandwidth beside latency, with one row per combination of ranks, dtype, operation and data path."""
    records = [record.at_nominal_speed() for record in records]
    cases = by_route(records, _case)
    grid = charts.panels(2 * len(cases), (4.6, 3.6), (3.4 if gpus else 2.4, 0.6), sharey="col")
    styles = styles or styles_of(row.algorithm for row in records)
    coloured = _coloured(records)
    order = {OTHERS: len(coloured), FASTEST: len(coloured) + 1, MODEL: len(coloured) + 2}
    for (bandwidth, latency), panel in zip(grid, cases, strict=True):
        curves = _curves(panel, styles)
        order |= {label: coloured.index(name) for label, (name, _, _) in curves.items() if name in coloured}
        _draw_row(bandwidth, latency, curves, coloured)
    for (bandwidth, latency), panel in zip(grid, cases, strict=True):  # the rows' common scales are known now
        bandwidth.set(ylabel="bus bandwidth [GB/s]", ylim=(0, None))
        logarithmic(latency, "latency [us]")
        for axes in (bandwidth, latency):
            charts.over_sizes(axes, [record.nbytes for record in panel])
        _set_title(bandwidth, panel, records)
    return charts.finish(grid[0, 0].figure, _title(records, gpus), lambda line: order[str(line.get_label())])


def logarithmic(axes: Axes, label: str) -> None:
    """Give `axes` a logarithmic y axis with plain numbers."""
    axes.set(ylabel=label, yscale="log")
    low, high = axes.get_ylim()
    if high < 500 * low:  # the powers of ten alone may give a single label
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:,.7g}")


def over_counts(axes: Axes, counts: Iterable[int], points: Mapping[int, Spread], **style: Any) -> None:
    """Plot `points` by rank count, with a gap at each of the ascending `counts` that they lack."""
    for is_measured, run in groupby(counts, points.__contains__):
        if is_measured:
            places = [*run]
            charts.with_band(axes, places, [points[place] for place in places], **style)
            style.pop("label", None)


def notes_of(records: Sequence[Record]) -> str:
    """Return the further lines of a title: on slow motion, and on plain code beside the engine."""
    captions = [kinds.CAPTION] if len(kinds.by_kind(records)) > 1 else []
    return "".join(f"\n{note}" for note in (*slow_motion_notes(records), *captions))


def ratios(
    records: Sequence[Record], gpus: Sequence[str] = (), styles: Mapping[str, Style] | None = None, over: str = ""
) -> Figure:
    """Plot the time of the algorithm `over`, by default the MPI library's call, divided by that of each other one."""
    names = {record.algorithm for record in records}
    if over:
        baselines = {over}
        ylabel = f"speed-up over {short_names(names)[over]}{kinds.mark(over, names)}"
    else:
        baselines = {name for name in names if name.startswith(CALL)}
        ylabel = f"time of {min(baselines) if len(baselines) == 1 else 'the MPI library'} / hpcdist"
    cases = by_route(records, _case)
    grid = charts.panels(len(cases), (5.2, 4.0), (2.8, 0.6), sharey=True)
    for axes, panel in zip(grid.flat, cases, strict=False):
        baseline = _ratios(axes, panel, styles or styles_of(names), baselines)
        _set_title(
            axes, panel, records, f"against {label_of(baseline.algorithm, baseline)}" * (baseline.memory != HOST)
        )
    for axes in grid[:, 0]:
        axes.set_ylabel(ylabel)
    return charts.finish(grid[0, 0].figure, _title(records, gpus), lambda line: -np.asarray(line.get_ydata())[-1])


def leading(records: Sequence[Record]) -> list[Record]:
    """Select the results for the speed-up plot: the MPI library's, the main and named algorithms, and the winners.

    Only configurations in which both hpcdist and the MPI library were measured are included.
    """
    theirs = [record for record in records if record.algorithm.startswith(CALL)]
    panels = set(map(_case, theirs))
    ours = [each for each in tune.correct_records(records) if not of_library(each.algorithm) and _case(each) in panels]
    winners = {(record.algorithm, record.segment_nbytes) for record in _winners(ours)}
    wanted = [*MAIN, *named(ours)]
    measured_cases = set(map(_case, ours))
    return [each for each in theirs if _case(each) in measured_cases] + [
        each for each in ours if each.algorithm in wanted or (each.algorithm, each.segment_nbytes) in winners
    ]


def _winners(records: Sequence[Record], only_clear: bool = False) -> list[Record]:
    """Return the fastest correct result of an hpcdist algorithm for each panel, size and kind."""
    ours = [record for record in tune.correct_records(records) if not of_library(record.algorithm)]
    rankings = map(ranked, by_route(ours, lambda record: (_case(record), record.nbytes)))
    rivals = [rows for ranking in rankings for rows in kinds.by_kind(ranking).values()]
    return [rows[0] for rows in rivals if not only_clear or (is_paired(rows) and len(leaders(rows)) == 1 < len(rows))]


def _is_one_place(records: Sequence[Record]) -> bool:
    return len({(record.ranks, record.nodes) for record in records}) == 1


def _set_title(axes: Axes, panel: Sequence[Record], records: Sequence[Record], remark: str = "") -> None:
    """Name what sets `panel` apart from the panels of the other `records`."""
    first = panel[0]
    parts = [COLLECTIVES[first.collective].words] * (len({other.collective for other in records}) > 1)
    parts += [_ranks(first)] * (not _is_one_place(records))
    parts += [first.dtype, *[first.op] * (first.op != "none")]
    if len({other.timing for other in records}) > 1:
        parts.append(first.timing)
    lines = [", ".join(parts), *(f"path {route}" for route in routes_of(panel)), remark]
    if not all(map(is_paired, grouped(panel, attrgetter("nbytes")).values())):
        lines.append(UNPAIRED)
    axes.set_title("\n".join(filter(None, lines)), fontsize="medium", loc="left")


def routes_of(records: Sequence[Record]) -> list[str]:
    """Return the data paths of the schedules on GPUs, in words."""
    return [*dict.fromkeys(each.route for each in records if each.memory != HOST and is_schedule(each.algorithm))]


def _case(record: Record) -> tuple:
    return record.ranks, record.nodes, record.dtype, record.op, record.memory, record.collective, record.timing


def _title(records: Sequence[Record], gpus: Sequence[str]) -> str:
    """Return the figure title, which lists the settings that all panels share."""
    names = dict.fromkeys(COLLECTIVES[record.collective].words for record in records)
    what = ", ".join(names).capitalize() if len(names) <= 3 else "Collectives"
    placement = "in place where possible" if len({each.placement for each in records}) > 1 else records[0].placement
    where = f" on {_ranks(records[0])}" if _is_one_place(records) else ""
    libraries = "; ".join(dict.fromkeys(record.library for record in records))
    title = f"{' and '.join(what.rsplit(', ', 1))}{where}, {placement.replace('_', ' ')} ({libraries})\n{BANDS}"
    title += notes_of(records)
    if not (on_gpus := [record for record in records if record.memory != HOST]):
        return title
    whose = " of hpcdist's algorithms" if routes_of(on_gpus) else ""
    routes = routes_of(on_gpus) or dict.fromkeys(each.path for each in on_gpus)
    return f"{title}\nGPUs: {', '.join(gpus) or on_gpus[0].memory}. Path{whose}: {'; '.join(routes)}"


def _ranks(record: Record) -> str:
    """Format the rank and node counts, such as "8 ranks, 2 nodes"."""
    return f"{record.ranks} rank{'s'[: record.ranks > 1]}, {record.nodes} node{'s'[: record.nodes > 1]}"


def _ratios(axes: Axes, records: Sequence[Record], styles: Mapping[str, Style], baselines: set[str]) -> Record:
    """Draw one panel, and return a result of its baseline."""
    calls = sorted((each for each in records if each.algorithm in baselines), key=lambda each: each.path == AWARE)
    library = {record.nbytes: record for record in calls}
    curves = _curves([record for record in records if record.algorithm not in baselines], styles)
    speedups = {
        label: [(each.nbytes, speedup(library[each.nbytes], each)) for each in curve.points if each.nbytes in library]
        for label, curve in curves.items()
    }
    charts.draw(axes, speedups, styles={label: curve.style for label, curve in curves.items()})
    charts.ratios(axes)
    return calls[-1]


def _coloured(records: Sequence[Record]) -> list[str]:
    """Return the algorithms that stand out, in the order of the legend.

    Those are the winners, the three main algorithms, the named ones and the libraries' calls, or all if they are few.
    """
    winners = sorted(_winners(records), key=lambda record: record.nbytes)
    names = [*dict.fromkeys(record.algorithm for record in records)]
    others = [name for name in names if not (is_baseline(name) or is_explicit(name))]
    best = [record.algorithm for record in winners[-1:]] + [name for name in MAIN if name in others]
    best += [name for name, _ in Counter(record.algorithm for record in winners).most_common()]
    best += others * (len(others) <= MOST_COLOURED)
    wanted = [name for name in named(records) if not (is_baseline(name) or name.startswith(FIXED))]
    chosen = dict.fromkeys([*dict.fromkeys(best)][:MOST_COLOURED] + wanted)
    return [
        *sorted(chosen, key=lambda name: (is_explicit(name), name not in MAIN, names.index(name))),
        *filter(is_baseline, names),
    ]


def label_of(name: str, record: Record) -> str:
    """Return `name`, with the path of a case that does not take its panel's."""
    if record.memory == HOST or is_schedule(record.algorithm) or record.algorithm in OF_NCCL:
        return name
    is_hidden = record.through_host and record.path == AWARE
    return f"{name}, {record.path}" + "\n(the library copies through the host)" * bool(is_hidden)


def _curves(panel: Sequence[Record], styles: Mapping[str, Style]) -> dict[str, Curve]:
    """Return the curves of a panel by their labels. An algorithm's variants differ in their markers."""
    names = labels(panel)
    segments = sorted({record.segment_nbytes or 0 for record in panel})
    curves = {}
    short = short_names(names.values())
    for (name, path), points in grouped(
        panel, lambda row: (names[row.algorithm, row.segment_nbytes], row.path)
    ).items():
        algorithm = points[0].algorithm
        style = styles[algorithm]
        if name != algorithm:
            style = style | {
                "marker": charts.MARKERS[segments.index(points[0].segment_nbytes or 0) % len(charts.MARKERS)]
            }
        if algorithm.startswith(CALL) and path == STAGED:
            style = style | STAGED_CALL
        label = label_of(short[name] + kinds.mark(algorithm, styles), points[0])
        label += " (WRONG)" * any(each.wrong for each in points)
        curves[label] = Curve(algorithm, sorted(points, key=lambda record: record.nbytes), style)
    return curves


def _draw_row(bandwidth: Axes, latency: Axes, curves: Mapping[str, Curve], coloured: Sequence[str]) -> None:
    is_few = sum(is_schedule(curve.algorithm) for curve in curves.values()) <= FEW
    for label, (algorithm, points, own_style) in curves.items():
        sizes = [record.nbytes for record in points]
        style: Style = own_style | {"label": label} if algorithm in coloured else BACKGROUND | {"label": OTHERS}
        charts.with_band(bandwidth, sizes, [record.busbw_spread for record in points], **style)
        charts.with_band(latency, sizes, [record.spread for record in points], **style)
        if is_few and all(record.predicted_us for record in points):
            predicted = [record.predicted_us or 0.0 for record in points]
            latency.plot(sizes, predicted, label=MODEL, color=style["color"], linestyle=":", linewidth=0.9)
    if not is_few and (
        winners := _winners([record for curve in curves.values() for record in curve.points], only_clear=True)
    ):
        latency.plot([record.nbytes for record in winners], [record.time_us_p50 for record in winners], **RING)
