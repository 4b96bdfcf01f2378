"""Plot a scaling study: bandwidth and latency over nodes, and the fastest algorithm by size and node count."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure, SubFigure
from matplotlib.patches import Patch, Rectangle

from hpcdist.collectives.tuning.choice import NCCL
from hpcdist.device.paths import HOST
from hpcdist.sweep import tune
from hpcdist.sweep.collectives import COLLECTIVES, MAIN, WITH_PHASES, is_explicit
from hpcdist.sweep.figure import label_of, logarithmic, plotted, routes_of
from hpcdist.sweep.record import CALL, FIXED, Record, figure_paths, gpus_of, grouped, on_default_route
from hpcdist.sweep.styles import Style, is_baseline, named, styles_of
from hpcdist.util import charts
from hpcdist.util.sizes import format_bytes, plural

BEST_OTHER = "fastest other algorithm"
MPI_CELL = "0.55"  # the black of its curves would hide the numbers
CLOSE = 1.05  # a lead below this factor is within the noise
HATCH = "//"
OPACITY = 0.65
WIDE_RANGE = 5  # bandwidths this far above the link's rate, as within a node, need a logarithmic axis
MOST_LINEAR = 8  # nodes

Results = Mapping[str, Record]  # by algorithm, fastest first
Cells = Mapping[tuple[int, int], Results]  # by (nodes, bytes)


class Link(NamedTuple):
    """The rate of a node's links in GB/s, and its label."""

    rate: float
    label: str


def write(records: Sequence[Record], head: Mapping[str, Any], path: Path) -> list[str]:
    """Write the figure, or return a comment line that says why not. `head` is the header of the largest sweep."""
    shown = [
        record
        for record in plotted(on_default_route(tune.correct_records(records)))
        if record.ranks > 1 and record.algorithm != NCCL and not record.algorithm.startswith(FIXED)
    ]
    if not shown:
        return [f"# note: {path} was not written because it needs correct results of at least 2 ranks"]
    charts.save(draw(shown, head, styles_of(records)), figure_paths(path))
    return []


def draw(records: Sequence[Record], head: Mapping[str, Any], styles: Mapping[str, Style] | None = None) -> Figure:
    """Return the figure, with four panels for each collective, kind of memory and number of ranks per node."""
    series = [*_series(records)]
    figure = Figure(figsize=(11, 8.6 * len(series)), layout="constrained")
    network = head["machine"].get("network") or {}
    gpus = gpus_of([head["machine"]])
    parts = figure.subfigures(len(series), squeeze=False)
    for part, rows in zip(parts.flat, series, strict=True):
        _draw_series(
            part,
            rows,
            styles or styles_of(records),
            _link(head),
            "virtual hosts" if network.get("virtual") else "nodes",
        )
        part.suptitle(_title(rows, network, gpus), x=0.01, ha="left", parse_math=False)
    return figure


def _series(records: Sequence[Record]) -> Iterator[list[Record]]:
    """Yield the results that share an axis of nodes. Each has only its first dtype, operation and timing mode."""
    conditions = attrgetter("dtype", "op", "timing")
    for rows in grouped(records, attrgetter("collective", "memory", "library")).values():
        alike = [row for row in rows if conditions(row) == conditions(rows[0])]
        shapes = {(row.nodes, row.ranks) for row in alike}
        is_one_uneven_job = len(shapes) == len(dict(shapes)) and any(ranks % nodes for nodes, ranks in shapes)
        if is_one_uneven_job:
            yield alike
        else:
            yield from grouped(alike, lambda row: row.ranks / row.nodes).values()


def _link(head: Mapping[str, Any]) -> Link | None:
    if rate := (head["machine"].get("network") or {}).get("rate"):
        return Link(rate / 1e9, f"link rate, {8 * rate / 1e9:.4g} Gbit/s per node")
    beta = head["model"].get("beta")
    if beta and len(head["machine"].get("ranks_per_node", ())) > 1:
        return Link(1e-9 / beta, f"measured between two ranks, {8e-9 / beta:.3g} Gbit/s")
    return None


def _title(rows: Sequence[Record], network: Mapping[str, Any], gpus: Iterable[str]) -> str:
    first = rows[0]
    what = f"{COLLECTIVES[first.collective].words.capitalize()} of {first.dtype}, {first.placement.replace('_', ' ')}"
    if first.op not in ("sum", "none"):
        what += f", {first.op}"
    if first.memory != HOST:
        what += f", on {', '.join(gpus) or first.memory}"
    for place, is_one in (("on one node", True), ("on several nodes", False)):
        if routes := routes_of([row for row in rows if (row.nodes == 1) == is_one]):
            what += f"\nPath {place}: {'; '.join(routes)}"
    where = [first.library]
    if len({row.ranks / row.nodes for row in rows}) == 1:
        where.append(f"{plural(first.ranks // first.nodes, 'rank')} per node")
    if network and any(row.nodes > 1 for row in rows):
        where.append(f"transport: {network.get('transport')}")
    if network.get("virtual"):
        where.append("virtual hosts that share the cores of one machine")
    return f"{what}\n{', '.join(where)}"


def cells_of(rows: Sequence[Record]) -> Cells:
    """Return each algorithm's best result over its segment sizes, by node count and size."""
    by_place = grouped(rows, attrgetter("nodes", "nbytes"))
    cells: dict[tuple[int, int], dict[str, Record]] = {}
    for (nodes, _), results in sorted(by_place.items()):
        best: dict[str, Record] = {}
        for row in sorted(results, key=attrgetter("time_us_p50")):
            best.setdefault(row.algorithm, row)
        cells[nodes, _nominal_size(results[0])] = best
    return cells


def _nominal_size(row: Record) -> int:
    """Return the size of a result, or the nearest power of two if it was rounded to equal shards for its ranks."""
    if not COLLECTIVES[row.collective].parted:
        return row.nbytes
    return 1 << ((3 * row.nbytes // 2).bit_length() - 1)


def _draw_series(
    part: SubFigure, rows: Sequence[Record], all_styles: Mapping[str, Style], link: Link | None, unit: str
) -> None:
    (bandwidth, latency), (among_main, among_all) = part.subplots(2, 2, height_ratios=(1, 1.25))
    cells = cells_of(rows)
    names = [*dict.fromkeys(row.algorithm for row in rows)]
    libraries = sorted(filter(is_baseline, names))
    own = [name for name in names if name not in libraries]
    main = [name for name in MAIN if name in own and rows[0].collective in WITH_PHASES] or own[: len(MAIN)]
    wanted = sorted((name for name in named(rows) if name in own), key=is_explicit)
    styles = {name: all_styles[name] for name in (*main, *wanted, *libraries)}

    smallest, largest = _sizes_of_curves(cells, [*styles])
    _curves(bandwidth, cells, largest, "busbw", styles)
    bandwidth.set_title(f"Bandwidth at {format_bytes(largest)} (higher is better)", loc="left", fontsize="medium")
    if link:
        bandwidth.axhline(link.rate, color="black", linestyle=":", label=link.label)
    if link and bandwidth.dataLim.ymax > WIDE_RANGE * link.rate:
        logarithmic(bandwidth, "bus bandwidth [GB/s]")
    else:
        bandwidth.set(ylabel="bus bandwidth [GB/s]", ylim=(0, 1.08 * bandwidth.dataLim.ymax))
    bandwidth.legend(frameon=False, fontsize="small", ncols=2, loc="upper left", bbox_to_anchor=(0, -0.17))
    _curves(latency, cells, smallest, "time_us_p50", styles)
    latency.set_title(f"Latency at {format_bytes(smallest)} (lower is better)", loc="left", fontsize="medium")
    latency.set(ylabel="time [us]", ylim=(0, None))

    colours = {name: all_styles[name]["color"] for name in (*styles, *names)}
    colours |= {name: MPI_CELL for name in libraries if name.startswith(CALL)}
    _winners(among_main, cells, main, main, colours)
    title = f"Fastest of these {plural(len(main), 'algorithm')}, and its speed-up over the slowest"
    among_main.set_title(title, loc="left", fontsize="medium")
    baseline = libraries[-1:] or names
    _winners(among_all, cells, names, baseline, colours)
    title = f"Fastest of all, and its speed-up over {baseline[0] if libraries else 'the slowest'}"
    among_all.set_title(title, loc="left", fontsize="medium")
    for axes in part.axes:
        axes.set_xlabel(unit)


def _sizes_of_curves(cells: Cells, names: Sequence[str]) -> tuple[int, int]:
    """Return a small and a large size at which the curves of `names` have the most points.

    The small one has an element for every rank, if possible, so that no chunk is empty. The large one disregards the
    node count that ends soonest, which a time limit may have cut short.
    """
    ends = dict(sorted(cells))  # the largest size of each node count
    shortest = min(ends, key=ends.__getitem__) if len(ends) > 1 else None
    points: Counter[int] = Counter()
    without_shortest: Counter[int] = Counter()
    for (nodes, nbytes), results in cells.items():
        count = len(results.keys() & set(names))
        points[nbytes] += count
        without_shortest[nbytes] += count if nodes != shortest else 0
    too_short = {nbytes for (_, nbytes), results in cells.items() for row in results.values() if row.count < row.ranks}
    smallest = max(points, key=lambda nbytes: (points[nbytes], nbytes not in too_short, -nbytes))
    return smallest, max(points, key=lambda nbytes: (without_shortest[nbytes], nbytes))


def _curves(axes: Axes, cells: Cells, nbytes: int, field: str, styles: Mapping[str, Style]) -> None:
    curves: dict[str, dict[int, float]] = {name: {} for name in (*styles, BEST_OTHER)}
    counts = sorted({nodes for nodes, _ in cells})
    labels = {}
    for nodes in counts:
        for name, row in cells.get((nodes, nbytes), {}).items():
            labels[name] = label_of(name, row)
            curves[name if name in styles else BEST_OTHER].setdefault(nodes, getattr(row, field))
    for name, points in curves.items():
        if points:
            style = styles.get(name, {"color": "0.7", "marker": ".", "zorder": 1})
            axes.plot([*points], [*points.values()], label=labels.get(name, name), **style)
    if counts[-1] > MOST_LINEAR:
        axes.set_xscale("log", base=2)
    axes.set_xticks(counts, [*map(str, counts)], fontsize="small")
    axes.minorticks_off()
    axes.grid(visible=True, color="0.9")
    axes.spines[["top", "right"]].set_visible(False)


def ranking(results: Results, names: Sequence[str]) -> list[Record]:
    """Return the results of `names`, fastest first. On a power of two, binary blocks is only halving-doubling again."""
    rows = [row for name, row in results.items() if name in names]
    if "halving_doubling" in results and rows and rows[0].ranks.bit_count() == 1:
        return [row for row in rows if row.algorithm != "binary_blocks"]
    return rows


def _winners(
    axes: Axes, cells: Cells, names: Sequence[str], baseline: Sequence[str], colours: Mapping[str, str]
) -> None:
    """Colour each cell by the fastest of `names`, and label it with the speed-up over the slowest of `baseline`."""
    counts = sorted({nodes for nodes, _ in cells})
    sizes = sorted({nbytes for _, nbytes in cells})
    winners = set()
    for (nodes, nbytes), results in cells.items():
        rows = ranking(results, names)
        if not rows:
            continue
        best = rows[0]
        winners.add(best.algorithm)
        is_close = len(rows) > 1 and rows[1].time_us_p50 < CLOSE * best.time_us_p50
        x = counts.index(nodes)
        y = sizes.index(nbytes)
        colour = colours[best.algorithm], OPACITY
        hatch = HATCH if is_close else None
        axes.add_patch(Rectangle((x - 0.5, y - 0.5), 1, 1, facecolor=colour, edgecolor="white", hatch=hatch))
        if rivals := ranking(results, baseline):
            speedup = rivals[-1].time_us_p50 / best.time_us_p50
            axes.text(x, y, f"{speedup:.1f}", ha="center", va="center_baseline", fontsize="small")
    axes.set_xticks(range(len(counts)), [*map(str, counts)], fontsize="small")
    axes.set_yticks(range(len(sizes)), [*map(format_bytes, sizes)], fontsize="small")
    axes.set(xlim=(-0.5, len(counts) - 0.5), ylim=(-0.5, len(sizes) - 0.5))
    axes.spines[:].set_visible(False)
    axes.tick_params(length=0)
    keys = [Patch(facecolor=(colour, OPACITY), label=name) for name, colour in colours.items() if name in winners]
    keys.append(Patch(facecolor="0.7", edgecolor="white", hatch=HATCH, label=f"a lead below {100 * (CLOSE - 1):.0f} %"))
    axes.legend(handles=keys, frameon=False, fontsize="small", ncols=2, loc="upper left", bbox_to_anchor=(0, -0.13))
