"""Draw a collective's communication schedule, with one arrow for each chunk that is sent."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.colors import BoundaryNorm
from matplotlib.figure import Figure

from hpcdist.schedule.ir import Schedule, Transfer
from hpcdist.util import atomic_files, charts

MOST_ARROWS = 4000  # larger figures are unreadable
MOST_LABELS = 100  # arrows are labelled only up to this number of messages
APART = 0.09  # spacing between the arrows of one message, in ranks
WIDEST = 0.45  # of all these arrows together
NEAR = 0.34  # distance of a label from a sender with one message in the step, in ranks
FAN = 0.3  # label position if the sender has several messages, as a fraction of the arrow


def draw(schedule: Schedule, path: Path, nodes: Sequence[int] | None = None) -> None:
    """Draw a schedule to an image file. Solid arrows reduce, and dashed arrows overwrite.

    Each chunk of a message has its own coloured arrow; if those are too many, each transfer has a wide one. In
    small schedules the arrows are labelled with chunk indices.

    Args:
        schedule: The schedule to draw.
        path: Output file (.png, .svg or .pdf). Missing directories are created.
        nodes: The compute node number of each rank. If there are several nodes, every second one is shaded.

    Raises:
        ValueError: If the schedule has more than `MOST_ARROWS` transfers.
    """
    transfers = [(n, row) for n, step in enumerate(schedule.steps) for row in step.rows() if row.src != row.dst]
    if len(transfers) > MOST_ARROWS:
        raise ValueError(
            f"{schedule.name} on {schedule.size} ranks has {len(transfers)} transfers, but at most {MOST_ARROWS} "
            "can be drawn; use fewer ranks."
        )
    steps = len(schedule.steps)
    size = (max(4.5, 1.3 * steps + 1.5), max(2.5, 0.6 * schedule.size + 1.4))
    figure = Figure(figsize=size, layout="constrained")
    axes = figure.add_subplot()
    axes.set(xlim=(0, max(1, steps)), ylim=(schedule.size - 0.5, -0.5), xlabel="step", ylabel="rank")
    axes.set_title(f"{schedule.name}, {schedule.size} ranks: solid reduces, dashed overwrites", fontsize="medium")
    axes.set_xticks([n + 0.5 for n in range(steps)], [str(n) for n in range(steps)])
    axes.set_yticks(range(schedule.size))
    axes.tick_params(length=0)
    for rank in range(schedule.size):
        axes.axhline(rank, color="0.85", linewidth=1, zorder=0)
    for step in range(1, steps):
        axes.axvline(step, color="0.93", linewidth=1, zorder=0)
    _shade(axes, nodes or ())
    norm = BoundaryNorm([c - 0.5 for c in range(schedule.chunks + 1)], 256) if schedule.chunks > 1 else None
    colours = ScalarMappable(norm, "turbo")
    messages = defaultdict(list)
    for step, row in transfers:
        messages[step, row.src, row.dst].append(row)
    senders = Counter((step, src) for step, src, _ in messages)
    each_chunk = sum(row.count for _, row in transfers) <= MOST_ARROWS
    for (step, src, _), rows in messages.items():
        _arrows(axes, step, rows, colours if norm else None, each_chunk)
        if norm and len(messages) <= MOST_LABELS:
            _label(axes, step, rows, alone=senders[step, src] == 1)
    if norm:
        ticks = sorted({round(k * (schedule.chunks - 1) / 8) for k in range(9)})
        figure.colorbar(colours, ax=axes, label="chunk", ticks=ticks, pad=0.01, aspect=30)
    charts.keep_text_literal(figure)
    with atomic_files.replacing(path) as draft:
        figure.savefig(draft, dpi=150)


def _shade(axes: Axes, nodes: Sequence[int]) -> None:
    """Show which ranks share a compute node: label each node, and shade the background of every second one."""
    names = dict.fromkeys(nodes)
    if len(names) < 2:
        return
    order = {node: number for number, node in enumerate(names)}
    for node, ranks in groupby(range(len(nodes)), key=nodes.__getitem__):
        first, *rest = ranks
        last = [first, *rest][-1]
        if order[node] % 2 == 0:
            axes.axhspan(first - 0.5, last + 0.5, color="0.95", zorder=-1)
        middle = (first + last) / 2
        axes.text(1.005, middle, f"node {node}", transform=axes.get_yaxis_transform(), va="center", fontsize="small",
                  rotation=270, color="0.4")  # fmt: skip


def _arrows(axes: Axes, step: int, rows: Sequence[Transfer], colours: ScalarMappable | None, each_chunk: bool) -> None:
    """Draw the transfers of a step between two ranks side by side, with an arrow for each chunk or each transfer."""
    if each_chunk:
        lines = [(row, row.dst_chunk + offset) for row in rows for offset in range(row.count)]
    else:
        lines = [(row, row.dst_chunk + (row.count - 1) // 2) for row in rows]
    apart = min(APART, WIDEST / len(lines))
    for number, (row, chunk) in enumerate(lines):
        aside = apart * (number - (len(lines) - 1) / 2)
        colour = colours.to_rgba(np.array(chunk)) if colours else "C0"
        width = max(0.6, 1.4 * apart / APART) if each_chunk else 3
        style = {"arrowstyle": "-|>", "shrinkA": 0, "shrinkB": 0, "color": colour, "linewidth": width}
        style["linestyle"] = "-" if row.reduce else (0, (4, 2))
        axes.annotate("", (step + 0.85, row.dst + aside), (step + 0.15, row.src + aside), arrowprops=style)


def _label(axes: Axes, step: int, rows: Sequence[Transfer], alone: bool) -> None:
    """Label the arrows between two ranks with their chunks, close to the sender so that others do not hide it."""
    spans = [f"{row.dst_chunk}..{row.dst_chunk + row.count - 1}" if row.count > 1 else row.dst_chunk for row in rows]
    src, dst = rows[0].src, rows[0].dst
    fraction = min(FAN, NEAR / abs(dst - src)) if alone else FAN
    place = step + 0.15 + 0.7 * fraction, src + fraction * (dst - src)
    axes.text(*place, f"c{','.join(map(str, spans))}", fontsize=7, ha="center", va="center",
              bbox={"boxstyle": "square,pad=0.1", "facecolor": "white", "edgecolor": "none"})  # fmt: skip
