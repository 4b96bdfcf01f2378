"""Plot a scaling study: bandwidth and latency over ranks, and the fastest algorithm by size and rank count."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure, SubFigure
from matplotlib.patches import Patch, Rectangle

from hpcdist.algorithms.custom import EXPLICIT, EXPLICIT_MAIN, MAIN
from hpcdist.device.paths import HOST
from hpcdist.sweep import kinds, tune
from hpcdist.sweep.collectives import COLLECTIVES, WITH_PHASES
from hpcdist.sweep.figure import BANDS, UNPAIRED, label_of, logarithmic, notes_of, over_counts, routes_of
from hpcdist.sweep.record import (
    CALL,
    FASTEST,
    FIXED,
    TIE,
    UNDECIDED,
    Record,
    compared,
    figure_paths,
    gpus_of,
    grouped,
    is_paired,
    leaders,
    named,
    on_default_route,
    outcome,
    ranked,
    short_names,
)
from hpcdist.sweep.styles import Style, is_baseline, styles_of
from hpcdist.util import charts
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes, plural

BEST_OTHER = "fastest other algorithm"
MPI_CELL = "0.55"  # the black of its curves would hide the numbers
MOST_STRIPES = 4  # algorithms that a tied cell shows
HATCHES = {TIE: "//", UNDECIDED: ".."}
KEYS = {TIE: "or (ratio): a tie, within 5 %", UNDECIDED: "or ~ratio: undecided, within the spread"}
SAME = "on a power of two, binary_blocks\nis halving_doubling"
OPACITY = 0.65
TITLE_WIDTH = 60  # characters of a panel's title
WIDE_RANGE = 5  # bandwidths this far from the link's rate, as within a node, need a logarithmic axis

Results = Mapping[str, Record]  # by algorithm, fastest first
Cells = Mapping[tuple[int, int], Results]  # by (ranks, bytes)


class Link(NamedTuple):
    """The rate of a node's links in GB/s, and its label."""

    rate: float
    label: str


def write(records: Sequence[Record], head: Mapping[str, Any], path: Path) -> list[str]:
    """Write the figure, and return comment lines on what it leaves out. `head` is the header of the largest sweep.

    Each collective after the first gets a file of its own, whose name ends in that of the collective.
    """
    rows = compared(on_default_route(tune.correct_records(records)))
    rows = [row for row in rows if row.ranks > 1 and not row.algorithm.startswith(FIXED)]
    if not rows:
        return [f"# note: {path} was not written because it needs correct results of at least 2 ranks"]
    notes = [
        f"# note: {path} leaves out {name}, which is WRONG" for name in {row.algorithm for row in records if row.wrong}
    ]
    styles = styles_of(row.algorithm for row in records)
    by_collective = grouped(rows, attrgetter("collective"))
    for number, collective in enumerate(sorted(by_collective, key=[*COLLECTIVES].index)):
        files = [file.with_stem(f"{file.stem}-{collective}") if number else file for file in figure_paths(path)]
        (_, shown), *others = grouped(by_collective[collective], attrgetter("dtype", "op", "timing")).items()
        charts.save(draw(shown, head, styles), files)
        if number:
            notes.append(f"# note: {files[0]} shows the {COLLECTIVES[collective].words}")
        notes += [f"# note: {files[0]} leaves out the results for {', '.join(conditions)}" for conditions, _ in others]
    return notes


def draw(records: Sequence[Record], head: Mapping[str, Any], styles: Mapping[str, Style] | None = None) -> Figure:
    """Return the figure of one collective, dtype, operation and timing mode, with a part for each series."""
    series = [*_series([row.at_nominal_speed() for row in records])]
    heights = [3.8 + 4.8 * len(kinds.by_kind(rows)) for rows in series]
    figure = Figure(figsize=(11, sum(heights)), layout="constrained")
    network = head["machine"].get("network") or {}
    gpus = gpus_of([head["machine"]])
    styles = styles or styles_of(row.algorithm for row in records)
    parts = figure.subfigures(len(series), squeeze=False, height_ratios=heights)
    for part, rows in zip(parts.flat, series, strict=True):
        link = _link(head) if any(row.nodes > 1 for row in rows) else None
        _draw_series(part, rows, styles, link, "virtual hosts" if network.get("virtual") else "nodes")
        part.suptitle(_title(rows, network, gpus), x=0.01, ha="left", parse_math=False)
    return figure


def _series(records: Sequence[Record]) -> Iterator[list[Record]]:
    """Yield the results that share an axis: those of one growing job, or else those with as many ranks per node."""
    for rows in grouped(records, attrgetter("memory", "library")).values():
        ranks, nodes = zip(*sorted({(row.ranks, row.nodes) for row in rows}), strict=True)
        if len(set(ranks)) == len(ranks) and [*nodes] == sorted(nodes):
            yield rows
        else:
            yield from grouped(rows, lambda row: row.ranks / row.nodes).values()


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
    what += f". {BANDS}"
    for place, is_one in (("on one node", True), ("on several nodes", False)):
        if routes := routes_of([row for row in rows if (row.nodes == 1) == is_one]):
            what += f"\nPath {place}: {'; '.join(routes)}"
    where = [first.library]
    if len({row.ranks / row.nodes for row in rows}) == 1 and first.ranks % first.nodes == 0:
        where.append(f"{plural(first.ranks // first.nodes, 'rank')} per node")
    if network and any(row.nodes > 1 for row in rows):
        where.append(f"transport: {network.get('transport')}")
    if network.get("virtual"):
        where.append("virtual hosts that share the cores of one machine")
    return f"{what}\n{', '.join(where)}{notes_of(rows)}"


def cells_of(rows: Sequence[Record]) -> Cells:
    """Return each algorithm's best result over its segment sizes, by rank count and size."""
    by_place = grouped(sorted(rows, key=attrgetter("ranks", "nbytes")), attrgetter("ranks", "nbytes")).values()
    return {
        (results[0].ranks, _nominal_size(results[0])): {row.algorithm: row for row in ranked(results)}
        for results in by_place
    }


def _nominal_size(row: Record) -> int:
    """Return the size of a result, or the nearest power of two if it was rounded to equal shards for its ranks."""
    if not COLLECTIVES[row.collective].parted:
        return row.nbytes
    return 1 << ((3 * row.nbytes // 2).bit_length() - 1)


def _draw_series(
    part: SubFigure, rows: Sequence[Record], all_styles: Mapping[str, Style], link: Link | None, unit: str
) -> None:
    groups = kinds.by_kind(rows)
    (bandwidth, latency), *maps = part.subplots(1 + len(groups), 2, height_ratios=(1, *[1.25] * len(groups)))
    cells = cells_of(rows)
    names = [*dict.fromkeys(row.algorithm for row in rows)]
    libraries = sorted(filter(is_baseline, names))
    wanted = [name for group in groups.values() for name in (*_main(group), *named(group)) if name not in libraries]
    styles = {name: all_styles[name] for name in (*wanted, *libraries)}

    smallest, largest = _sizes_of_curves(cells, [*styles])
    _curves(bandwidth, cells, largest, "busbw_spread", styles)
    bandwidth.set_title(f"Bandwidth at {format_bytes(largest)} (higher is better)", loc="left", fontsize="medium")
    peak = bandwidth.dataLim.ymax
    if link:
        bandwidth.axhline(link.rate, color="black", linestyle=":", label=link.label)
    if link and not link.rate / WIDE_RANGE <= peak <= WIDE_RANGE * link.rate:
        logarithmic(bandwidth, "bus bandwidth [GB/s]")
    else:
        bandwidth.set(ylabel="bus bandwidth [GB/s]", ylim=(0, 1.08 * bandwidth.dataLim.ymax))
    bandwidth.legend(frameon=False, fontsize="small", ncols=2, loc="upper left", bbox_to_anchor=(0, -0.25))
    _curves(latency, cells, smallest, "spread", styles)
    latency.set_title(f"Latency at {format_bytes(smallest)} (lower is better)", loc="left", fontsize="medium")
    latency.set(ylabel="time [us]", ylim=(0, None))

    colours = {name: all_styles[name]["color"] for name in (*styles, *names)}
    colours |= {name: MPI_CELL for name in libraries if name.startswith(CALL)}
    baseline = f"the default {libraries[0]}" if len(libraries) == 1 else "the faster library's default"
    for (kind, group), (among_main, among_all) in zip(groups.items(), maps, strict=True):
        main = _main(group)
        _winners(among_main, cells, main, (), colours)
        title = textwrap.fill(f"Fastest of {', '.join(short_names(main).values())},", TITLE_WIDTH)
        among_main.set_title(f"{title}\nand its speed-up over the slowest", loc="left", fontsize="medium")
        among_main.set_visible(len(main) > 1 or len(groups) == 1)
        _winners(among_all, cells, [*{row.algorithm for row in group}], libraries if main else (), colours)
        where = f" {kinds.WHERE[kind]}" if kinds.PLAIN in groups else ""
        title = f"the best speed-up over {baseline}" if libraries and main else "its speed-up over the slowest"
        among_all.set_title(f"Fastest of all{where},\nand {title}", loc="left", fontsize="medium")
    for axes in part.axes:
        charts.over_ranks(axes, {row.ranks: row.nodes for row in rows}, unit, axes not in (bandwidth, latency))


def _main(rows: Sequence[Record]) -> list[str]:
    """Return the three main algorithms among `rows` of one kind, or else the first that are no baseline."""
    own = [*dict.fromkeys(row.algorithm for row in rows if not is_baseline(row.algorithm))]
    main = [name for name in (*MAIN, *EXPLICIT_MAIN) if name in own and rows[0].collective in WITH_PHASES]
    return main if len(main) > 1 else [*dict.fromkeys(main + own)][: len(MAIN)]


def _sizes_of_curves(cells: Cells, names: Sequence[str]) -> tuple[int, int]:
    """Return a small and a large size at which the curves of `names` have the most points.

    The small one has an element for every rank, if possible, so that no chunk is empty. The large one disregards the
    rank count that ends soonest, which a time limit may have cut short.
    """
    ends = dict(sorted(cells))  # the largest size of each rank count
    shortest = min(ends, key=ends.__getitem__) if len(ends) > 1 else None
    points: Counter[int] = Counter()
    without_shortest: Counter[int] = Counter()
    for (ranks, nbytes), results in cells.items():
        count = len(results.keys() & set(names))
        points[nbytes] += count
        without_shortest[nbytes] += count if ranks != shortest else 0
    too_short = {nbytes for (_, nbytes), results in cells.items() for row in results.values() if row.count < row.ranks}
    smallest = max(points, key=lambda nbytes: (points[nbytes], nbytes not in too_short, -nbytes))
    return smallest, max(points, key=lambda nbytes: (without_shortest[nbytes], nbytes))


def _curves(axes: Axes, cells: Cells, nbytes: int, field: str, styles: Mapping[str, Style]) -> None:
    curves: dict[str, dict[int, Spread]] = {name: {} for name in (*styles, BEST_OTHER)}
    short = short_names(styles)
    labels = {}
    counts = sorted({ranks for ranks, _ in cells})
    for ranks in counts:
        for name, row in cells.get((ranks, nbytes), {}).items():
            labels[name] = label_of(short.get(name, name) + kinds.mark(name, styles), row)
            curves[name if name in styles else BEST_OTHER].setdefault(ranks, getattr(row, field))
    for name, points in curves.items():
        style = styles.get(name, {"color": "0.7", "marker": ".", "zorder": 1})
        over_counts(axes, counts, points, label=labels.get(name, name), **style)


def ranking(results: Results, names: Sequence[str]) -> list[Record]:
    """Return the results of `names`, fastest first. On a power of two, binary blocks is only halving-doubling again."""
    rows = [row for name, row in results.items() if name in names]
    if rows and rows[0].ranks.bit_count() == 1:
        twins = [f"{prefix}binary_blocks" for prefix in ("", EXPLICIT) if f"{prefix}halving_doubling" in results]
        return [row for row in rows if row.algorithm not in twins]
    return rows


def _speedup(rows: Sequence[Record], libraries: Sequence[str]) -> str:
    """Return a cell's text: hpcdist's best speed-up over the best of `libraries`, or without any over the slowest."""
    ours = [row for row in rows if row.algorithm not in libraries]
    rivals = [row for row in rows if row.algorithm in libraries] if libraries else rows[:0:-1]
    if not (ours and rivals):
        return ""
    pair = ours[0], rivals[0]
    speedup = rivals[0].time_us_p50 / ours[0].time_us_p50
    text = f"{speedup:.1f}" if speedup >= 1 else f"{speedup:.2g}"
    if not is_paired(pair):
        return f"{text}?"
    result = outcome(ranked(pair))
    if result == FASTEST:
        return text
    if result == UNDECIDED:
        return f"~{text}"
    return f"({text})" if libraries else "tie"


def _winners(
    axes: Axes, cells: Cells, names: Sequence[str], libraries: Sequence[str], colours: Mapping[str, str]
) -> None:
    """Colour each cell by the fastest of `names`, or in hatched stripes by those that are unbeaten."""
    counts = sorted({ranks for ranks, _ in cells})
    sizes = sorted({nbytes for _, nbytes in cells})
    short = short_names(colours)
    shown = set()
    remarks = {key: Patch(facecolor="0.7", edgecolor="white", hatch=HATCHES[result]) for result, key in KEYS.items()}
    for (ranks, nbytes), results in cells.items():
        rows = ranking(results, names)
        x = counts.index(ranks)
        y = sizes.index(nbytes)
        axes.text(x, y, _speedup(rows, libraries), ha="center", va="center_baseline", fontsize="small")
        if len(rows) < len(results.keys() & set(names)):
            remarks[SAME] = Patch(facecolor="none")
        if not is_paired(rows):
            remarks[f"?: {UNPAIRED}"] = Patch(facecolor="white", edgecolor="0.7")
            continue
        tied = sorted((row.algorithm for row in leaders(rows)), key=[*colours].index)
        stripes = [colours[name] for name in tied] if len(tied) <= MOST_STRIPES else ["0.8"]
        shown.update(stripes)
        for number, colour in enumerate(stripes):
            corner = x - 0.48 + 0.96 * number / len(stripes), y - 0.47
            stripe = Rectangle(corner, 0.96 / len(stripes), 0.94, facecolor=(colour, OPACITY), linewidth=0)
            stripe.set(edgecolor="white", hatch=HATCHES.get(outcome(rows)))
            axes.add_patch(stripe)
    axes.set_yticks(range(len(sizes)), [*map(format_bytes, sizes)], fontsize="small")
    axes.set(xlim=(-0.5, len(counts) - 0.5), ylim=(-0.5, len(sizes) - 0.5))
    axes.spines[:].set_visible(False)
    axes.tick_params(length=0)
    keys = {short[name]: Patch(facecolor=(colour, OPACITY)) for name, colour in colours.items() if colour in shown}
    keys |= remarks
    axes.legend(
        keys.values(), keys, frameon=False, fontsize="small", ncols=2, loc="upper left", bbox_to_anchor=(0, -0.19)
    )
