"""Measure what recording costs, and draw halving-doubling above binary blocks. `make bench-timeline` runs the parts."""

import sys
import timeit
from functools import partial
from pathlib import Path

import numpy as np

import hpcdist
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness.report import ratio
from hpcdist.util.recorder import RECORDER
from soak import reports

ROUNDS = 200
COMMUNICATORS = 10
COMPARED = "halving_doubling", "binary_blocks"


def cost_of(world, function, algorithm, array):
    """Return the time with recording over that without. Several communicators even out the placement of memory."""
    calls = {}

    def switch_to(side):
        RECORDER.is_on = side == "on"
        calls[side].timeit(2)

    ratios = []
    for _ in range(COMMUNICATORS):
        for side in ("off", "on"):
            calls[side] = timeit.Timer(partial(function, world.Dup(), array, algorithm=algorithm))
        batches = {side: partial(call.timeit, 10 if array.size > 99 else 200) for side, call in calls.items()}
        seconds = paired(world, batches, ROUNDS // COMMUNICATORS, fill=0, before=switch_to)
        ratios.extend(seconds["on"] / seconds["off"])
    return ratio(ratios)


def cost(report):
    from mpi4py import MPI

    from hpcdist import explicit

    arrays = np.zeros(16, np.float32), np.zeros(1 << 18, np.float32)
    cases = {name: (hpcdist.allreduce, name) for name in ("auto", "ring")} | {
        "explicit:ring": (explicit.allreduce, "ring")
    }
    rows = [[name, *(cost_of(MPI.COMM_WORLD, *case, array) for array in arrays)] for name, case in cases.items()]
    if MPI.COMM_WORLD.rank == 0:
        lines = reports.heading("The cost of recording a timeline", "make bench-timeline")
        lines.append(
            f"Time of a recorded blocking all-reduce over an unrecorded one: 2 ranks, {ROUNDS} paired rounds.\n"
        )
        lines += reports.table(["Algorithm", "64 B", "1 MiB"], rows)
        print(*lines, sep="\n")
        Path(report).write_text("\n".join(lines))


def run():
    from mpi4py import MPI

    array = np.zeros(1 << 18, np.float32)
    for name in COMPARED * 5:
        MPI.COMM_WORLD.Barrier()
        hpcdist.allreduce(MPI.COMM_WORLD, array, algorithm=name)


def draw(folder, path):
    from matplotlib.figure import Figure
    from support.timelines import load

    from hpcdist.timeline.events import CALLS, of_kind
    from hpcdist.timeline.figure import add_legend, draw_call

    timeline = load(Path(folder))
    events = timeline.events
    figure = Figure(figsize=(11, 7), layout="constrained")
    activities = set()
    for axes, call in zip(figure.subplots(2), of_kind(events, *CALLS)["call"][-2:], strict=True):
        activities |= draw_call(axes, timeline, events[events["call"] == call], [*timeline.records])
        axes.set_xlim(figure.axes[0].get_xlim())
    add_legend(figure, events, activities)
    figure.savefig(path, dpi=130)


if __name__ == "__main__":
    {"cost": cost, "run": run, "draw": draw}[sys.argv[1]](*sys.argv[2:])
