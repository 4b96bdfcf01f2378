"""Matplotlib helpers that plot measurements against buffer size in a common style and save the figures."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.text import Text
from numpy.typing import NDArray

from hpcdist.util import atomic_files
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes
from hpcdist.util.storage import retried
from hpcdist.util.text_files import printable

# The colour-blind-safe palette of Okabe and Ito (2008), plus two colours; black is reserved for the baseline.
# Markers and dash patterns distinguish the lines in greyscale.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#882255", "#999933")
MARKERS = "osD^vP*X"
DASHES = ("-", "-.", (0, (6, 1.5)))
LIMIT: dict[str, Any] = {"color": "black", "linestyle": "--", "linewidth": 1.6}
MOST_PIXELS = 60_000  # of a figure's height; Matplotlib refuses 2**16
MOST_LINEAR = 12  # ranks on an axis that is not logarithmic
LABELS = 6  # maximum number of tick labels on the size axis

Curve = Sequence[tuple[int, Spread | None]]  # (buffer size in bytes, measurement)


@retried
def save(figure: Figure, files: list[Path], **options: Any) -> list[Path]:
    """Write `figure` atomically to each of `files` and return `files`. `options` are passed to `savefig`."""
    keep_text_literal(figure)
    for file in files:
        # Keep SVG text as text and omit the date, so that the same data produces an identical file.
        with (
            mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "hpcdist"}),
            atomic_files.replacing(file) as draft,
        ):
            metadata = {"Date": None} if file.suffix == ".svg" else None
            figure.savefig(draft, dpi=min(200, MOST_PIXELS / figure.get_figheight()), metadata=metadata, **options)
    return files


def keep_text_literal(figure: Figure) -> None:
    """Turn off Matplotlib's math parsing in a figure's titles, axis labels and legends, so that `$` is shown as is.

    Tick labels are left alone, because those of logarithmic axes are formulas.
    """
    texts: list[Text] = [*figure.texts, *(text for legend in figure.legends for text in legend.get_texts())]
    for axes in figure.axes:
        legend = axes.get_legend()
        texts += [child for child in axes.get_children() if isinstance(child, Text)]  # titles and annotations
        texts += [axes.xaxis.label, axes.yaxis.label, *(legend.get_texts() if legend else ())]
    for text in texts:
        text.set(parse_math=False, text="\n".join(map(printable, text.get_text().split("\n"))))


def panels(count: int, panel: tuple[float, float], margin: tuple[float, float], **sharing: Any) -> NDArray:
    """Create a figure with `count` empty panels in up to two columns, and return its grid of axes.

    If `count` does not fill the grid, the last axes object is removed from the figure.

    Args:
        count: Number of panels.
        panel: Width and height of one panel, in inches.
        margin: Width and height that the figure adds around the panels, in inches.
        sharing: Options for `Figure.subplots`, such as `sharex`.
    """
    columns = min(2, count)
    rows = -(-count // columns)
    size = margin[0] + panel[0] * columns, margin[1] + panel[1] * rows
    figure = Figure(figsize=size, layout="constrained")
    grid = figure.subplots(rows, columns, squeeze=False, **sharing)
    for axes in grid.flat[count:]:
        axes.remove()
    return grid


def over_sizes(axes: Axes, sizes: Sequence[int]) -> None:
    """Set up a logarithmic x axis for buffer sizes, with a light grid and ticks at powers of two."""
    first, last = math.floor(math.log2(min(sizes))), math.ceil(math.log2(max(sizes)))
    ticks = [2**power for power in range(last, first - 1, -math.ceil((last - first + 1) / LABELS))][::-1]
    axes.set_xscale("log", base=2)
    axes.set_xticks(ticks, [format_bytes(tick) for tick in ticks])
    axes.minorticks_off()
    axes.grid(visible=True, color="0.9")
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_xlabel("buffer size")


def style(number: int) -> dict[str, Any]:
    """Return Matplotlib line options (colour, marker, dashes) for the curve with index `number`.

    The first 24 styles are distinct, and the first 8 are also distinct in greyscale.
    """
    colour, marker = COLOURS[number % len(COLOURS)], MARKERS[(number + number // len(COLOURS)) % len(MARKERS)]
    dashes = DASHES[number % len(DASHES)]
    return {"color": colour, "marker": marker, "markersize": 4.5, "linewidth": 1.3, "linestyle": dashes}


def draw(axes: Axes, curves: Mapping[str, Curve], limit: str = "", styles: Mapping[str, Any] | None = None) -> None:
    """Plot measurements against buffer size: for each curve, a line for the medians and a band for the variation.

    The curve named `limit` is the baseline, drawn dashed and black. Points without a measurement (None) are skipped.
    `styles` has the line options of each curve, if they should not follow from its position.
    """
    for number, (label, points) in enumerate(curves.items()):
        line_style = styles[label] if styles else LIMIT if label == limit else style(number)
        measured = [(nbytes, spread) for nbytes, spread in points if spread]
        if measured:
            sizes, spreads = zip(*measured, strict=True)
            with_band(axes, sizes, spreads, label=label, **line_style)
    over_sizes(axes, sorted({nbytes for points in curves.values() for nbytes, _ in points}))


def with_band(axes: Axes, places: Sequence[int], spreads: Sequence[Spread], **style: Any) -> None:
    """Plot a line through the medians of `spreads`, in a band of their ranges. A lone point gets a bar."""
    axes.plot(places, [spread.median for spread in spreads], **style)
    low, high = [spread.low for spread in spreads], [spread.high for spread in spreads]
    axes.fill_between(places, low, high, color=style["color"], alpha=0.15, linewidth=6 if len(places) == 1 else 0)


def over_ranks(axes: Axes, nodes: Mapping[int, int], unit: str, as_columns: bool = False) -> None:
    """Set up an x axis of rank counts, given the number of `nodes` of each. `unit` is the plural of a node's name."""
    counts = sorted(nodes)
    has_one_each = all(ranks == nodes[ranks] for ranks in counts)
    if counts[-1] > MOST_LINEAR and not as_columns:
        axes.set_xscale("log", base=2)
    labels = [str(ranks) if has_one_each else f"{ranks}\n({nodes[ranks]})" for ranks in counts]
    axes.set_xticks(
        range(len(counts)) if as_columns else counts, labels, fontsize="small" if len(counts) < 11 else "xx-small"
    )
    axes.set_xlabel(f"ranks, on as many {unit}" if has_one_each else f"ranks ({unit})")
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
    if not as_columns:
        axes.grid(visible=True, color="0.9")
        axes.set_axisbelow(True)


def ratios(axes: Axes) -> None:
    """Set up a logarithmic y axis for ratios, with a reference line at 1."""
    axes.set_yscale("log", base=2)
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:.3g}")
    axes.axhline(1, color="0.4", linewidth=0.8, zorder=1)


def finish(figure: Figure, title: str, order: Callable[[Line2D], Any] | None = None) -> Figure:
    """Add a title and a legend with one entry per curve to `figure`. `order` is a sort key for the legend entries."""
    lines: dict[str, Any] = {}
    for axes in figure.axes:
        for line, name in zip(*axes.get_legend_handles_labels(), strict=True):
            lines.setdefault(name, line)
    named = sorted(lines.values(), key=order) if order else [*lines.values()]
    figure.legend(named, [line.get_label() for line in named], loc="outside right center", frameon=False)
    figure.suptitle(title, fontsize="large", x=0.01, ha="left")
    return figure
