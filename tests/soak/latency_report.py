"""Write the figure and the report of `latency_study` from its CSV file."""

import csv
import sys
from collections import defaultdict
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.patches import Patch, Rectangle

from hpcdist import algorithms
from hpcdist.schedule import cost
from hpcdist.tools.cluster.plan import GAP
from hpcdist.util.sizes import format_bytes
from soak.reports import heading, table

RATE, LATENCY, SLOWDOWN = 5 * 10**9, 40e-6, 50
COLORS = {"ring": "#a6cee3", "halving_doubling": "#fdbf6f", "binary_blocks": "#b2df8a"}
MODEL = cost.Model((1 + GAP) * LATENCY * SLOWDOWN, 8 * SLOWDOWN / RATE, gap=GAP * LATENCY * SLOWDOWN)
METHOD = (
    "The links model Ethernet of 5 Gbit/s and 40 us, 50 times slower. All hosts start a float32 sum in place at the "
    "same moment, and a sample lasts until the last has its result. Times are medians of 3 rounds in ms; `times.csv` "
    "has all samples. The three algorithms are plans, and `auto` is a blocking call. They alternate with Open MPI's "
    "default. Its fastest is the best of that and of its seven algorithms, which alternate in a second job with an "
    "eager limit of 2 MiB. Those that send whole arrays ran up to 64 KiB."
)


def fastest(times, prefix):
    return min((name for name in times if name.startswith(prefix)), key=times.get)


def winner(times, hosts):
    """Return the fastest of the three. On a power of two, binary blocks is halving-doubling."""
    return min(list(COLORS)[: 2 if hosts.bit_count() == 1 else 3], key=times.get)


def best_library(times):
    return fastest(times, ("library:", "default"))


def draw(cells, path):
    sizes = sorted({nbytes for _, nbytes in cells})
    figure = Figure(figsize=(11, 5.6), layout="constrained")
    three, auto = figure.subplots(2, sharex=True)
    for (hosts, nbytes), times in cells.items():
        row = sizes.index(nbytes)
        name = winner(times, hosts)
        for axes, case, color in ((three, name, COLORS[name]), (auto, "auto", "#eeeeee")):
            ratio = times[case] / times[best_library(times)]
            axes.add_patch(Rectangle((hosts - 0.5, row - 0.5), 1, 1, facecolor=color, edgecolor="white"))
            axes.text(hosts, row + 0.14, f"{ratio:.2f}", ha="center", va="center", weight="bold", size=10)
            axes.text(hosts, row - 0.26, f"{times[case] / times['default']:.2f}", ha="center", va="center", size=8)
    for axes, title in ((three, "The fastest of the three algorithms"), (auto, "A blocking call with auto")):
        axes.set(xlim=(1.5, 16.5), ylim=(-0.5, len(sizes) - 0.5), xticks=range(2, 17))
        axes.set_yticks(range(len(sizes)), map(format_bytes, sizes))
        axes.set_title(title, loc="left")
    auto.set_xlabel("hosts, on modelled links of 5 Gbit/s and 40 us")
    handles = [Patch(color=color, label=name) for name, color in COLORS.items()]
    three.legend(handles=handles, ncols=3, loc="lower right", bbox_to_anchor=(1, 0.98), frameon=False)
    figure.suptitle(
        "Time over Open MPI's fastest algorithm (bold) and over its default (small). Below 1, hpcdist is faster."
    )
    figure.savefig(path, dpi=110)


def write_reports(folder):
    cells = defaultdict(dict)
    with (folder / "times.csv").open() as file:
        for row in csv.DictReader(file):
            cells[int(row["hosts"]), int(row["bytes"])][row["case"]] = float(row["median_ms"])
    draw(cells, folder / "latency.png")
    scaling, mpich, predictions = [], [], []
    for (hosts, nbytes), times in sorted(cells.items()):
        where = hosts, format_bytes(nbytes)
        best = best_library(times)
        shown = [f"{times[name]:.1f}" for name in (*COLORS, "auto", "default", best)]
        scaling.append([*where, *shown, best.removeprefix("library:"), f"{times['auto'] / times[best]:.2f}"])
        predicted = {name: 1e3 * cost.predict(algorithms.allreduce(name, hosts), nbytes, MODEL) for name in COLORS}
        predictions.append([*where, *(f"{predicted[name] / times[name]:.2f}" for name in COLORS)])
        if ours := times.get("auto under mpich"):
            best = fastest(times, "mpich:")
            mpich.append([*where, f"{ours:.1f}", f"{times[best]:.1f}", best.split()[1], f"{ours / times[best]:.2f}"])
    lines = [*heading("Links with a latency", "make bench-latency"), METHOD, ""]
    lines += table(
        ["Hosts", "Size", *COLORS, "auto", "Open MPI's default", "Its fastest", "Which is", "auto over that"], scaling
    )
    lines += [
        "## Against MPICH's recursive_multiplying",
        "",
        "Both run under MPICH, and alternate. Its radix is the best of 2, 3, 4, 8 and the hosts.",
        "",
    ]
    lines += table(["Hosts", "Size", "auto", "MPICH", "Radix", "Ratio"], mpich)
    lines += [
        "## Predicted over measured time",
        "",
        f"`hpcdist predict --alpha {MODEL.alpha:g} --gap {MODEL.gap:g} --beta {MODEL.beta:g}`",
        "",
    ]
    lines += table(["Hosts", "Size", *COLORS], predictions)
    (folder / "latency.md").write_text("\n".join(lines))


if __name__ == "__main__":
    write_reports(Path(sys.argv[1]))
