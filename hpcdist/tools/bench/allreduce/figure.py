"""All-reduce figures: time ratios by buffer size on one machine, and link utilization on virtual hosts."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import methodcaller
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter

from hpcdist.sweep.styles import Style, styles_of
from hpcdist.tools.bench.allreduce import by_algorithm
from hpcdist.tools.bench.allreduce.compare import LIMIT, Group, Point, groups
from hpcdist.tools.bench.allreduce.ratios import TIE, Side
from hpcdist.tools.bench.allreduce.record import ALGORITHMS, NETWORK, Report, place_label
from hpcdist.tools.bench.allreduce.task import AUTO, COPY, LIBRARY, RAW, REGISTERED, case_label
from hpcdist.tools.bench.harness.launch import HERE
from hpcdist.tools.bench.harness.peers import OPEN_MPI
from hpcdist.util import charts
from hpcdist.util.sampling import Spread

Value = Callable[[Point], Spread | None]
SMALLEST = 1024  # bytes; link utilization is negligible for smaller buffers
TOP = 1.25  # upper limit of the utilization axis
PANEL, MARGIN = (4.4, 4.0), (2.2, 0.0)  # inches


def write(folder: Path, report: Report) -> list[Path]:
    """Draw the figures of a report into `folder`, writing each file atomically, and return their paths."""
    files = []
    for part, draw in (("node", node), (NETWORK, network), (ALGORITHMS, algorithms)):
        for group in groups(report.rows, part):
            if part != ALGORITHMS or group.place != HERE:
                files += charts.save(draw(group), [folder / f"{group.name}.png"])
    return files


def node(group: Group) -> Figure:
    """Plot hpcdist's time relative to the fastest library and to memcpy, with 10th to 90th percentile bands."""
    grid = charts.panels(2, PANEL, MARGIN)
    kinds = {"ordinary arrays": AUTO, "registered arrays": REGISTERED}
    over_best = {name: methodcaller("over_best", case) for name, case in kinds.items()}
    copy = {name: methodcaller("on_fastest_mpi", case, COPY) for name, case in kinds.items()}
    for axes, what, values in zip(
        grid.flat, ("fastest library's time", "memcpy time (all ranks)"), (over_best, copy), strict=True
    ):
        charts.draw(axes, _curves(group.points, values))
        axes.set_ylabel(f"hpcdist time / {what}")
        charts.ratios(axes)
    grid[0, 0].axhspan(1 / TIE, TIE, color="0.9", zorder=0)
    title = f"All-reduce on {group.ranks} ranks of one machine, compared with {', '.join(group.libraries)}"
    return charts.finish(grid[0, 0].figure, title)


def network(group: Group) -> Figure:
    """Plot the link utilization of hpcdist, raw TCP and each library."""
    libraries = {name: methodcaller("share", Side(name, LIBRARY)) for name in group.libraries}
    return _shares(group, {"hpcdist": lambda p: p.share_on_fastest_mpi(AUTO), **libraries})


def algorithms(group: Group) -> Figure:
    """Plot the link utilization of each hpcdist algorithm, `MPI_Allreduce` and raw TCP."""
    names = [name for name in by_algorithm.cases(group) if name != RAW]
    values = {case_label(name): methodcaller("share", Side(OPEN_MPI, name)) for name in names}
    return _shares(group, values, styles_of(values) | {RAW: {"color": "0.5", "linestyle": ":"}})


def _shares(group: Group, values: Mapping[str, Value], styles: Mapping[str, Style] | None = None) -> Figure:
    axes = charts.panels(1, PANEL, MARGIN)[0, 0]
    points = [point for point in group.points if point.nbytes >= SMALLEST] or group.points
    charts.draw(axes, _curves(points, {**values, RAW: lambda p: p.share(LIMIT)}), RAW, styles)
    axes.set_ylabel("link utilization")
    axes.set_ylim(0, TOP)
    axes.yaxis.set_major_formatter(PercentFormatter(1, decimals=0))
    axes.axhline(1, color="0.6", linewidth=0.8, zorder=1)
    return charts.finish(axes.figure, f"All-reduce on {group.ranks} {place_label(group.place)}")


def _curves(points: Sequence[Point], values: Mapping[str, Value]) -> dict[str, charts.Curve]:
    return {name: [(point.nbytes, value(point)) for point in points] for name, value in values.items()}
