"""Draw the last steps of a timeline, and one all-reduce enlarged, with the rows and arrows of `hpcdist show`."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from hpcdist.timeline.events import CALLS, PHASES, Events, Timeline, of_kind
from hpcdist.util.charts import COLOURS, save
from hpcdist.util.recorder import Kind, Phase
from hpcdist.util.sizes import format_bytes

SHOWN = 3  # steps
MOST_RANKS = 16
MOST_BARS = 2000  # of one kind in a row
MOST_LABELS = 120
MOST_ARROWS = 600
BARS = {  # from the back to the front: label, colour, top and height
    Kind.COMPUTE: ("computation", COLOURS[2], -0.35, 0.55),
    Kind.WORK: ("other work of hpcdist", COLOURS[4], -0.35, 0.55),
    Kind.WAIT: ("blocked in a collective", "0.82", -0.35, 0.55),
    Kind.CALL: ("blocked in a collective", "0.82", -0.35, 0.55),
    Kind.STARTED: ("collective in flight", "0.45", 0.25, 0.12),
    Kind.SUM: ("sum", "black", -0.2, 0.25),
}
ARROWS: dict[Phase, dict[str, Any]] = {
    Phase.SCATTER_REDUCE: {"color": COLOURS[1], "linestyle": "-"},
    Phase.ALL_GATHER: {"color": COLOURS[0], "linestyle": "--"},
    Phase.CHECK: {"color": "0.4", "linestyle": ":"},
    Phase.OTHER: {"color": COLOURS[3], "linestyle": "--"},
}


def draw(timeline: Timeline, path: Path, late_rank: int | None = None) -> None:
    """Write the figure. Of a large job, it has the first ranks and the late one."""
    ranks = sorted({*[*timeline.records][:MOST_RANKS], *([] if late_rank is None else [late_rank])})
    events = timeline.events.compress(np.isin(timeline.events["rank"], ranks))
    candidates = _candidates(timeline, events)
    figure = Figure(figsize=(11, 2.4 + 0.7 * len(ranks)), layout="constrained")
    above, below = figure.subplots(2, height_ratios=(2, 3))
    start, end, title = _window(timeline, events, candidates)
    _rows(above, events, ranks, start, end)
    above.set_title(
        title + (f", {len(ranks)} of {len(timeline.records)} ranks" if len(ranks) < len(timeline.records) else "")
    )
    if candidates:
        call = _typical(events, candidates[-SHOWN:])
        above.axvspan((call["start"].min() - start) / 1e6, (call["end"].max() - start) / 1e6, fill=False, zorder=3)
        draw_call(below, timeline, call, ranks)
    below.set_visible(bool(candidates))
    add_legend(figure, events)
    save(figure, [path])


def _candidates(timeline: Timeline, events: Events) -> list[int]:
    """Return the IDs of the largest reductions, or else collectives, in their order. Prefer those with details."""
    calls = of_kind(events, *CALLS)
    reduces = np.array(["reduce" in name for name in timeline.names])[calls["subject"]]
    calls = calls.compress(reduces | ~reduces.any())
    calls = calls.compress(calls["nbytes"] == calls["nbytes"].max(initial=0))
    has_details = np.isin(calls["call"], events["call"][events["kind"] >= Kind.SEND])
    calls = calls.compress(has_details | ~has_details.any())
    return [*dict.fromkeys(calls["call"][np.argsort(calls["start"])].tolist())]


def _typical(events: Events, ids: list[int]) -> Events:
    """Return the events of the call of median length, among those with the name of the last."""
    calls = [events.compress(events["call"] == call) for call in ids]
    calls = [call for call in calls if call[0]["subject"] == calls[-1][0]["subject"]]
    return sorted(calls, key=lambda call: call["end"].max() - call["start"].min())[(len(calls) - 1) // 2]


def _window(timeline: Timeline, events: Events, candidates: list[int]) -> tuple[int, int, str]:
    """Return the start, the end and the title of the last steps. A loop without steps shows its last calls."""
    first = events.compress(events["rank"] == events["rank"][0])
    if len(steps := of_kind(first, Kind.STEP)[-SHOWN:]):
        return steps["start"][0], steps["end"][-1], "The last steps"
    ends = timeline.step_ends(first)[-SHOWN - 1 :]
    if len(ends) > 1:
        return ends[0], ends[-1], "The last steps"
    last = events.compress(np.isin(events["call"], candidates[-SHOWN - 1 :] or [0]))
    return last["start"].min(), last["end"].max(), "The last calls"


def _rows(axes: Axes, events: Events, ranks: list[int], start: int, end: int) -> None:
    events = events.compress((events["end"] >= start) & (events["start"] <= end))
    for kind, (_, colour, top, height) in BARS.items():
        bars = of_kind(events, kind)
        for row, rank in enumerate(ranks):
            own = bars[bars["rank"] == rank][-MOST_BARS:]
            places = np.transpose([own["start"] - start, own["end"] - own["start"]]) / 1e6
            axes.broken_barh(places.tolist(), (row + top, height), facecolor=colour)
    axes.set(xlim=(0, max(end - start, 1) / 1e6), ylim=(len(ranks) - 0.5, -0.6), xlabel="time (ms)", ylabel="rank")
    axes.set_yticks(range(len(ranks)), [*map(str, ranks)])


def draw_call(axes: Axes, timeline: Timeline, call: Events, ranks: list[int]) -> None:
    """Draw the events of one call from shortly before its last rank joins.

    A transfer's segments are one arrow. If a large array repeats the schedule in rounds, only the first is drawn.
    """
    arrivals = of_kind(call, Kind.RECEIVE)
    has_rounds = arrivals["round"].any()
    end = (arrivals[arrivals["round"] == 0] if has_rounds else call)["end"].max()
    last_start = call["start"][np.unique(call["rank"], return_index=True)[1]].max()
    start = max(call["start"].min(), last_start - (end - last_start) // 4)
    _rows(axes, call, ranks, start, end + (end - start) // 100)
    if start > call["start"].min():
        axes.set_xlabel(f"time (ms), from {(start - call['start'].min()) / 1e6:.3g} ms after the first rank has joined")
    is_own = timeline.events["call"][timeline.sends] == call["call"][0]
    is_own &= timeline.events["round"][timeline.sends] == 0
    sends, receives = timeline.events[timeline.sends[is_own]], timeline.events[timeline.receives[is_own]]
    transfers = defaultdict(list)
    for number, send in enumerate(sends):
        if send["nbytes"] and send["rank"] in ranks and send["subject"] in ranks:
            rows = ranks.index(send["rank"]), ranks.index(send["subject"])
            transfers[send["step"], send["phase"], *rows].append(number)
    for (step, phase, source, target), segments in sorted(transfers.items())[:MOST_ARROWS]:
        tail = np.array([max(sends["start"][segments].min() - start, 0) / 1e6, source])
        head = np.array([max(receives["end"][segments].max() - start, 0) / 1e6, target])
        width = 0.5 + 3 * sends["nbytes"][segments].sum() / max(1, call["nbytes"][0])
        style = {"arrowstyle": "-|>", "shrinkA": 0, "shrinkB": 0, "linewidth": width, **ARROWS[phase]}
        axes.annotate("", (*head,), (*tail,), arrowprops=style)
        if len(transfers) <= MOST_LABELS:
            x, y = 0.7 * tail + 0.3 * head
            box = {"boxstyle": "square,pad=0.1", "facecolor": "white", "edgecolor": "none"}
            axes.text(x, y, str(step), fontsize=7, ha="center", va="center", bbox=box, zorder=4)
    if len(posted := of_kind(call, Kind.SEND)):
        totals = [format_bytes(posted["nbytes"][posted["rank"] == rank].sum()) for rank in ranks]
        axes.secondary_yaxis("right", ylabel="sent in the call").set_ticks(range(len(ranks)), totals)
    extent = "The first round of one" if has_rounds else "One"
    axes.set_title(f"{extent} {timeline.name_of(call[0])}, {format_bytes(call['nbytes'][0])}")


def add_legend(figure: Figure, events: Events) -> None:
    """Explain the kinds of bars and arrows that occur in `events`."""
    bars = {label: colour for kind, (label, colour, *_) in BARS.items() if kind in events["kind"]}
    sends = of_kind(events, Kind.SEND)
    phases = np.unique(sends["phase"][(sends["nbytes"] > 0) & (sends["subject"] >= 0)])
    arrows = [
        Line2D([], [], label=f"{PHASES[phase]} (number: step, width: bytes)", **ARROWS[phase]) for phase in phases
    ]
    handles = [*(Patch(color=colour, label=label) for label, colour in bars.items()), *arrows]
    figure.legend(handles=handles, loc="outside lower center", ncols=4, fontsize="small", frameon=False)
