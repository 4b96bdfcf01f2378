"""Draw typical steps of a timeline, and one all-reduce enlarged, with the rows and arrows of `hpcdist show`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from hpcdist.timeline.events import CALLS, PHASES, Events, Ints, Timeline, of_kind
from hpcdist.timeline.stretches import Activity
from hpcdist.util.charts import COLOURS, save
from hpcdist.util.recorder import Kind, Phase
from hpcdist.util.sizes import format_bytes

SHOWN = 3  # steps
MOST_RANKS = 16
MOST_BARS = 2000  # of one kind in a row
MOST_LABELS = 120
MOST_ARROWS = 600
ACTIVITIES = {  # label and colour
    Activity.OWN: ("the program's own work", COLOURS[2]),
    Activity.LOADING: ("waiting for data", COLOURS[5]),
    Activity.BLOCKED: ("blocked in a collective", "0.82"),
    Activity.CHECKPOINT: ("checkpoints", COLOURS[3]),
    Activity.WORK: ("the rest of hpcdist", COLOURS[4]),
    Activity.BETWEEN_SPANS: ("the rest of hpcdist", COLOURS[4]),
}
BARS = {  # in front of the activities: label, colour, top and height
    Kind.STARTED: ("collective in flight", "0.45", 0.25, 0.12),
    Kind.SUM: ("sum", "black", -0.2, 0.25),
}
ARROWS: dict[Phase, dict[str, Any]] = {
    Phase.SCATTER_REDUCE: {"color": COLOURS[1], "linestyle": "-"},
    Phase.ALL_GATHER: {"color": COLOURS[0], "linestyle": "--"},
    Phase.CHECK: {"color": "0.4", "linestyle": ":"},
    Phase.OTHER: {"color": COLOURS[3], "linestyle": "--"},
}


def draw(timeline: Timeline, path: Path, late_ranks: Sequence[int] = ()) -> None:
    """Write the figure. Of a large job, it has the first of the `late_ranks`, and the first other ranks."""
    others = [rank for rank in timeline.records if rank not in late_ranks]
    late = late_ranks[: max(MOST_RANKS * 3 // 4, MOST_RANKS - len(others))]
    ranks = sorted([*late, *others][:MOST_RANKS])
    events = timeline.events.compress(np.isin(timeline.events["rank"], ranks))
    candidates = _candidates(timeline, events)
    figure = Figure(figsize=(11, 2.4 + 0.7 * len(ranks)), layout="constrained")
    above, below = figure.subplots(2, height_ratios=(2, 3))
    start, end, title = _window(timeline, events, candidates)
    activities = _rows(above, timeline, events, ranks, start, end)
    if len(ranks) < len(timeline.records):
        title += f"; {len(ranks)} of {len(timeline.records)} ranks"
    if len(late) < len(late_ranks):
        title += f", with {len(late)} of the {len(late_ranks)} late ones"
    above.set_title(title)
    above.set_yticks(range(len(ranks)), [f"{rank} (late)" if rank in late else str(rank) for rank in ranks])
    if candidates:
        call = _typical(events, _with_details(events, candidates), start, end)
        if start <= call["start"].min() < end:
            above.axvspan((call["start"].min() - start) / 1e6, (call["end"].max() - start) / 1e6, fill=False, zorder=3)
        activities |= draw_call(below, timeline, call, ranks)
    below.set_visible(bool(candidates))
    add_legend(figure, events, activities)
    save(figure, [path])


def _candidates(timeline: Timeline, events: Events) -> list[int]:
    """Return the IDs of the reductions, or else collectives, of the size that moves the most bytes, in their order."""
    calls = of_kind(events, *CALLS)
    for preferred in ("reduce", ".py:"):  # of a sweep's algorithms, the user's own are of most interest
        matches = np.array([preferred in name for name in timeline.names], bool)[calls["subject"]]
        calls = calls.compress(matches | ~matches.any())
    if not len(calls):
        return []
    sizes, counts = np.unique(calls["nbytes"], return_counts=True)
    calls = calls.compress(calls["nbytes"] == sizes[(sizes * counts).argmax()])
    return [*dict.fromkeys(calls["call"][np.argsort(calls["start"])].tolist())]


def _with_details(events: Events, ids: list[int]) -> list[int]:
    """Return those of the calls whose messages or sums are in `events`, or else all."""
    detailed = {*np.unique(events["call"][events["kind"] >= Kind.SEND]).tolist()}
    return [call for call in ids if call in detailed] or ids


def _typical(events: Events, ids: list[int], start: int, end: int) -> Events:
    """Return the events of a call of median length: one of those from `start` to `end`, or else of the last."""
    shown = {*events["call"][(events["start"] >= start) & (events["start"] < end)].tolist()}
    ids = [call for call in ids if call in shown] or ids
    calls = [events.compress(events["call"] == call) for call in ids[-SHOWN:]]
    names = [of_kind(call, *CALLS)["subject"][0] for call in calls]
    calls = [call for call, name in zip(calls, names, strict=True) if name == names[-1]]
    return sorted(calls, key=lambda call: call["end"].max() - call["start"].min())[(len(calls) - 1) // 2]


def _window(timeline: Timeline, events: Events, candidates: list[int]) -> tuple[int, int, str]:
    """Return the start, the end and the title of consecutive steps of median length, or else of such calls."""
    first = events.compress(events["rank"] == events["rank"][0])
    ends: Ints = timeline.step_ends(first)
    unit = "steps"
    if len(ends) < 2:
        calls = of_kind(first, *CALLS)
        last_ends = dict(calls[["call", "end"]].tolist())
        ends = np.sort([last_ends[call] for call in candidates if call in last_ends])
        unit = "calls"
    if len(ends) <= SHOWN:
        return events["start"].min(), events["end"].max(), "The whole recording"
    lengths = ends[SHOWN:] - ends[:-SHOWN]
    median = np.argsort(lengths, kind="stable")[len(lengths) // 2]
    return ends[median], ends[median + SHOWN], f"{SHOWN} typical {unit} of {len(ends)}"


def _rows(axes: Axes, timeline: Timeline, events: Events, ranks: list[int], start: int, end: int) -> set[Activity]:
    """Draw what the `ranks` do, and the bars among `events`. Return the activities that occur."""

    def draw_bars(bars: Events, row: int, colour: str, top: float, height: float) -> bool:
        bars = bars.compress((bars["end"] >= start) & (bars["start"] <= end))
        bars = bars.take(np.argsort(bars["start"] - bars["end"])[:MOST_BARS])  # the longest
        places = np.transpose([bars["start"] - start, bars["end"] - bars["start"]]) / 1e6
        axes.broken_barh(places.tolist(), (row + top, height), facecolor=colour)
        return bool(len(bars))

    drawn = set()
    stretches = timeline.stretches_by_rank()
    for row, rank in enumerate(ranks):
        for activity, (_, colour) in ACTIVITIES.items():
            if draw_bars(stretches[rank][stretches[rank]["activity"] == activity], row, colour, -0.35, 0.55):
                drawn.add(activity)
        for kind, (_, colour, top, height) in BARS.items():
            draw_bars(events.compress((events["rank"] == rank) & (events["kind"] == kind)), row, colour, top, height)
    axes.set(xlim=(0, max(end - start, 1) / 1e6), ylim=(len(ranks) - 0.5, -0.6), xlabel="time (ms)", ylabel="rank")
    axes.set_yticks(range(len(ranks)), [*map(str, ranks)])
    return drawn


def draw_call(axes: Axes, timeline: Timeline, call: Events, ranks: list[int]) -> set[Activity]:
    """Draw the events of one call from shortly before its last rank joins. Return the activities that occur.

    A transfer's segments are one arrow. If a large array repeats the schedule in rounds, only the first is drawn.
    """
    arrivals = of_kind(call, Kind.RECEIVE)
    has_rounds = arrivals["round"].any()
    end = (arrivals[arrivals["round"] == 0] if has_rounds else call)["end"].max()
    spans = of_kind(call, *CALLS)
    last_start = spans["start"][np.unique(spans["rank"], return_index=True)[1]].max()
    start = max(call["start"].min(), last_start - (end - last_start) // 4)
    activities = _rows(axes, timeline, call, ranks, start, end + (end - start) // 100)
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
    stride = 1 + (len(transfers) - 1) // MOST_ARROWS if transfers else 1
    steps = sorted({step for step, *_ in transfers})[::stride]
    for (step, phase, source, target), segments in sorted(transfers.items()):
        if step not in steps:
            continue
        tail = np.array([max(sends["start"][segments].min() - start, 0) / 1e6, source])
        head = np.array([max(receives["end"][segments].max() - start, 0) / 1e6, target])
        width = 0.5 + 3 * sends["nbytes"][segments].sum() / max(1, spans["nbytes"][0])
        style = {"arrowstyle": "-|>", "shrinkA": 0, "shrinkB": 0, "linewidth": width, **ARROWS[phase]}
        axes.annotate("", (*head,), (*tail,), arrowprops=style)
        if len(transfers) <= MOST_LABELS:
            x, y = 0.7 * tail + 0.3 * head
            box = {"boxstyle": "square,pad=0.1", "facecolor": "white", "edgecolor": "none"}
            axes.text(x, y, str(step), fontsize=7, ha="center", va="center", bbox=box, zorder=4)
    if spans["sent"].any():
        totals = [format_bytes(spans["sent"][spans["rank"] == rank].sum()) for rank in ranks]
        axes.secondary_yaxis("right", ylabel="sent in the call").set_ticks(range(len(ranks)), totals)
    extent = "The first round of one" if has_rounds else "One"
    omissions = {
        f"the arrows of one step in {stride}": stride > 1,
        "no arrows to other ranks": len(ranks) < len(timeline.records),
        "its later messages are left out": of_kind(call, Kind.SEND)["nbytes"].sum() < spans["sent"].sum(),
    }
    title = f"{extent} {timeline.name_of(spans[0])}, {format_bytes(spans['nbytes'][0])}"
    axes.set_title("; ".join([title, *(text for text, applies in omissions.items() if applies)]))
    return activities


def add_legend(figure: Figure, events: Events, activities: set[Activity]) -> None:
    """Explain the `activities`, and the kinds of bars and arrows that occur in `events`."""
    bars = dict(ACTIVITIES[activity] for activity in ACTIVITIES if activity in activities)
    bars |= {label: colour for kind, (label, colour, *_) in BARS.items() if kind in events["kind"]}
    sends = of_kind(events, Kind.SEND)
    phases = np.unique(sends["phase"][(sends["nbytes"] > 0) & (sends["subject"] >= 0)])
    arrows = [
        Line2D([], [], label=f"{PHASES[phase]} (number: step, width: bytes)", **ARROWS[phase]) for phase in phases
    ]
    handles = [*(Patch(color=colour, label=label) for label, colour in bars.items()), *arrows]
    figure.legend(handles=handles, loc="outside lower center", ncols=4, fontsize="small", frameon=False)
