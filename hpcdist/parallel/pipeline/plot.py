"""Gantt chart of a pipeline schedule: one row per rank and one box per pass, labelled with its micro-batch."""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.patches import Patch, Rectangle

from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, KIND_LABELS, WEIGHT, Order
from hpcdist.parallel.pipeline.simulation import PipelineSimulation
from hpcdist.util import atomic_files, charts

COLOURS = {  # (a rank's first stage, its other stages)
    FORWARD: ("#3b6fb6", "#86aede"),
    BACKWARD: ("#c8553d", "#eba08f"),
    INPUT: ("#d98c1f", "#f3c27c"),
    WEIGHT: ("#3f8f5b", "#93cfa8"),
}


def draw(order: Order, played: PipelineSimulation, path: Path, unit: str = "") -> None:
    """Save a Gantt chart of a simulated schedule to `path` (.png, .svg or .pdf).

    Overlapped passes are drawn as two boxes of half the height. `unit` labels the time axis.
    """
    ranks = len(order.rows)
    inches = min(16, 5 + 0.16 * max(map(len, order.rows)))  # scale by box count: the time unit is arbitrary
    figure = Figure(figsize=(inches, 0.5 * ranks + 1.2), layout="constrained")
    axes = figure.add_subplot()
    first = [min(action.stage for cell in row for action in cell) for row in order.rows]
    kinds = {action.kind for action in order.actions}
    for rank, cell, start, end in played.spans:
        height = 0.86 / len(cell)
        for place, (stage, kind, number) in enumerate(cell):
            colour = COLOURS[kind][stage != first[rank]]
            corner = start, rank - 0.43 + place * height
            axes.add_patch(Rectangle(corner, end - start, height, facecolor=colour, edgecolor="white", linewidth=0.6))
            if end - start > played.seconds / 150:
                middle = (start + end) / 2, corner[1] + height / 2
                axes.text(*middle, str(number), ha="center", va="center", fontsize=7, color="white")
    axes.set(xlim=(0, played.seconds), ylim=(ranks - 0.5, -0.5), xlabel=f"time{unit and f' ({unit})'}", ylabel="rank")
    axes.set_yticks(range(ranks), [str(rank) for rank in range(ranks)])
    axes.set_title(f"{order.name}, {order.micro_batches} micro-batches: {played.bubble:.1%} idle time", fontsize=10)
    axes.spines[["top", "right"]].set_visible(False)
    handles = [Patch(facecolor=COLOURS[kind][0], label=KIND_LABELS[kind]) for kind in KIND_LABELS if kind in kinds]
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles), fontsize="small", frameon=False)
    charts.keep_text_literal(figure)
    with atomic_files.replacing(path) as draft:
        figure.savefig(draft, dpi=150)
