"""Draw the events of a real or simulated execution as a Gantt chart with one row per rank."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

from hpcdist.timeline.chrome import COMPUTES, MESSAGES, WAITS, Event
from hpcdist.util import atomic_files


@rc_context({"text.parse_math": False})  # a $ in a name is text
def draw(events: Sequence[Event], path: Path, title: str = "") -> None:
    """Draw the compute events of each rank to `path` (.png, .svg or .pdf). Gaps in a row are idle time.

    Events whose names match up to the first dot share a colour. All-reduces are thin black bars below a row, and waits
    are grey.
    """
    computed = [event for event in events if event.lane == COMPUTES]
    ranks = sorted({event.rank for event in events})
    end = max((event.end for event in events), default=1.0)
    figure = Figure(figsize=(9, 0.45 * len(ranks) + 1.3), layout="constrained")
    axes = figure.add_subplot()
    families = list(dict.fromkeys(event.name.partition(".")[0] for event in computed))
    for event in computed:
        family, _, number = event.name.partition(".")
        colour = f"C{families.index(family) % 10}"
        at = (event.start * 1e3, (event.end - event.start) * 1e3)
        axes.broken_barh([at], (ranks.index(event.rank) - 0.4, 0.8), facecolor=colour, edgecolor="white", linewidth=0.5)
        if event.end - event.start > end / 60:
            middle = at[0] + at[1] / 2, ranks.index(event.rank)
            axes.text(*middle, number, ha="center", va="center", fontsize=7, color="white")
    for event in events:
        at, line = (event.start * 1e3, (event.end - event.start) * 1e3), ranks.index(event.rank)
        if event.lane == WAITS:
            axes.broken_barh([at], (line - 0.4, 0.8), facecolor="0.85")
        elif event.lane == MESSAGES:
            axes.broken_barh([at], (line + 0.41, 0.08), facecolor="black")
    for place, family in enumerate(families):
        axes.broken_barh([(0, 0)], (0, 0), facecolor=f"C{place % 10}", label=family)
    axes.set(xlim=(0, end * 1e3), ylim=(len(ranks) - 0.5, -0.5), xlabel="time (ms)", ylabel="rank", title=title)
    axes.set_yticks(range(len(ranks)), [str(rank) for rank in ranks])
    if families:
        figure.legend(loc="outside right upper", fontsize="small", frameon=False)
    with atomic_files.replacing(path) as draft:
        figure.savefig(draft, dpi=150)
