"""`hpcdist bench asynchrony`: its options, its table, and how stale merged updates were."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

import click
import numpy as np

from hpcdist.asynchrony.presets import PRESETS
from hpcdist.bench.harness import options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.bench.harness.launch import Hosts, place_of
from hpcdist.cluster import plan
from hpcdist.data.teacher import TRAIN
from hpcdist.util.parameters import Chosen
from hpcdist.util.sampling import digits, margin

ALONE, SLOW, KILLED = "undisturbed", "one host at a quarter of the speed", "a host dies again and again"
BOTH = "a slow host, and others that die again and again"
CASES = {"alone": ALONE, "slow": SLOW, "killed": KILLED, "both": BOTH}
PLAIN = "synchronous"
WAYS: dict[str, dict[str, Any]] = {name: {"preset": name} for name in PRESETS}
SELDOM = {"preset": "diloco", "rules": "steps=100,inner=0.12,rate=0.7,momentum=0.9"}  # the outer step of the paper
WAYS |= {"diloco-100": SELDOM, "diloco-100-2bit": {**SELDOM, "codec": "levels:4"}}

EXPLANATION = f"""\
The MLP learns the data set `teacher`. Each host has a worker, the first one the server, too. A step of a worker takes a
set time, so that the cores of this machine do not set the pace. A host that dies is replaced after as long a time as
lies between two deaths. Figures are means over seeds.

- Beside {PLAIN}: points of test accuracy above its undisturbed run of the same seed, batch and epochs, which does not
  depend on the number of workers; in brackets a lower bound that holds with 95 % (Student's t).
- Time: until the accuracy that stands above the table, one point below the least of its undisturbed runs.
- Slowdown: that time over the preset's undisturbed time, times the share of all hosts' capacity that was left. At 1,
  slow and dead hosts cost no more than the work that they did not do.
- Goodput: merged samples, as a share of those that hosts could have computed while alive, each at its own speed.
- Bytes: through the network interface of the server's host for each merged sample, over those of {PLAIN}.
"""


class Row(saved.Row):
    """One run.

    Attributes:
        place: What the runs of a table have in common, in words.
        way: What was tried, one of `WAYS`.
        case: What befell it.
        seed: Of the run.
        workers: How many.
        batch: Samples of a step of all workers.
        epochs: Of the run.
        curve: Seconds and test accuracy, at each look.
        samples: That were merged.
        goodput: Their share of those that living hosts could have computed.
        capacity: The share that those are of what undisturbed hosts could have.
        nbytes: To and from the server's host; 0 without hosts.
        merges: How many, of the first part.
        behind: How many merged updates were 0, 1, 2, ... versions behind.
        deaths: How many.
    """

    place: str
    way: str
    case: str
    seed: int
    workers: int
    batch: int
    epochs: int
    curve: list[tuple[float, float]]
    samples: int
    goodput: float
    capacity: float
    nbytes: int
    merges: int
    behind: list[int]
    deaths: int

    @property
    def accuracy(self) -> float:
        """At the end."""
        return self.curve[-1][1]

    def reached(self, accuracy: float) -> float | None:
        """Seconds until an accuracy, between two looks as if it had grown evenly."""
        before = (0.0, 0.0)
        for now in self.curve:
            if now[1] >= accuracy:
                return before[0] + (now[0] - before[0]) * (accuracy - before[1]) / (now[1] - before[1])
            before = now
        return None


Part = saved.Part[Row]


HEAD = ("preset", "case", "seeds", "accuracy", f"beside {PLAIN}", "merges", "versions behind")
ON_HOSTS = ("time", "slowdown", "goodput", "bytes")


def _beside(runs: Sequence[Row], plain: Sequence[Row]) -> str:
    """Points of accuracy above synchronous runs."""
    theirs = {(row.seed, row.batch, row.epochs): row.accuracy for row in plain}
    pairs = [(row.accuracy, theirs.get((row.seed, row.batch, row.epochs))) for row in runs]
    above = np.array([100 * (ours - other) for ours, other in pairs if other is not None])
    if not above.size:
        return "-"
    return f"{above.mean():+.2f}" + (f" ({above.mean() - margin(above):+.2f})" if above.size > 1 else "")


def _bytes(runs: Sequence[Row], plain: Sequence[Row]) -> str:
    """Bytes for each sample, over those of synchronous runs."""
    alike = [row for row in plain if row.nbytes and (row.workers, row.batch) == (runs[0].workers, runs[0].batch)]
    if not alike:
        return "-"
    ours, theirs = (mean(row.nbytes / row.samples for row in rows) for rows in (runs, alike))
    return f"1/{digits(theirs / ours)}" if 2 * ours < theirs else f"{ours / theirs:.2f}"


def _time(runs: Sequence[Row], accuracy: float) -> float:
    """Mean seconds until an accuracy; 0 unless all runs reach it."""
    times = [row.reached(accuracy) or 0.0 for row in runs]
    return mean(times) if times and all(times) else 0.0


def _table(rows: Sequence[Row], plain: Sequence[Row]) -> Iterator[str]:
    """A line for each way and case of a place. Times are told where there is a network."""
    groups: dict[tuple[str, str], list[Row]] = {}
    for row in rows:
        groups.setdefault((row.way, row.case), []).append(row)
    wanted = min(row.accuracy for row in [row for row in rows if row.case == ALONE] or rows) - 0.01
    on_hosts, lines = bool(rows[0].nbytes), []
    for (way, case), runs in groups.items():
        stale = mean(np.average(range(len(row.behind)), weights=row.behind) for row in runs)
        line = [way, case + (f", {runs[0].deaths} times" if runs[0].deaths else ""), str(len(runs))]
        line += [f"{100 * mean(row.accuracy for row in runs):.2f} %", _beside(runs, plain)]
        line += [str(min(row.merges for row in runs)), f"{stale:.2f}"]
        if on_hosts:
            time, usual = _time(runs, wanted), _time(groups.get((way, ALONE), []), wanted)
            line.append(f"{digits(time)} s" if time else "-")
            line.append(f"{time / usual * mean(row.capacity for row in runs):.2f}" if time and usual else "-")
            line += [f"{100 * mean(row.goodput for row in runs):.0f} %", _bytes(runs, plain)]
        lines.append(line)
    yield from [f"Times until {100 * wanted:.1f} %.", ""] if on_hosts else []
    yield from page.rows(HEAD + ON_HOSTS * on_hosts, lines)


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """The report as Markdown."""
    body, plain = [EXPLANATION], [row for row in report.rows if (row.way, row.case) == (PLAIN, ALONE)]
    for place in dict.fromkeys(row.place for row in report.rows):
        body += [f"## {place}", "", *_table([row for row in report.rows if row.place == place], plain)]
    body += page.picture("how many versions behind merged updates were", figures.get("staleness"))
    return page.page("Who waits for whom", report, body, "")


def draw(folder: Path, report: saved.Report[Part]) -> list[Path]:
    """Histograms of staleness, a panel for each way."""
    from hpcdist.util import charts

    rows = [row for row in report.rows if row.place == report.rows[-1].place and not row.seed]
    ways = list(dict.fromkeys(row.way for row in rows))
    if not ways:
        return []
    grid = charts.panels(len(ways), (4.2, 1.6), (1.5, 0.6))
    cases = list(CASES.values())
    for axes, way in zip(grid.flat, ways, strict=False):
        for row in (row for row in rows if row.way == way):
            place, count = cases.index(row.case), sum(row.behind)
            shares = [each / count for each in row.behind]
            at = [versions + 0.2 * (place - 1.5) for versions in range(len(shares))]
            axes.bar(at, shares, 0.2, label=row.case, color=charts.COLOURS[place])
        axes.set_title(way, fontsize="medium")
        axes.set_xlabel("versions behind")
        axes.set_xlim(-0.6, max(3, *(len(row.behind) for row in rows)) - 0.4)
        axes.xaxis.get_major_locator().set_params(integer=True)
        axes.set_ylabel("part of the updates")
    figure = charts.finish(grid.flat[0].figure, "How stale merged updates were")
    return charts.save(figure, [folder / "staleness.png"])


KIND = Kind("asynchrony", "asynchrony", Part, text, draw)


def _measure(
    draft: Draft[Part],
    ways: tuple[str, ...],
    cases: tuple[str, ...],
    hosts: int,
    here: bool,
    rate: int,
    seconds: float,
    period: float,
    batch: int,
    epochs: int,
    seeds: int,
    name: str,
) -> None:
    from hpcdist.bench.asynchrony.runs import Trial, run  # which loads an MPI

    if hosts < 3 and (cases != ("alone",) or not here):
        raise click.BadParameter(f"{hosts} are too few: 3 at least, but for --here --cases alone", param_hint="--hosts")
    network, step = None if here else plan.network(hosts, rate), seconds * batch / (epochs * TRAIN)
    where = f"{hosts} hosts, {place_of(network)}" if network else f"{hosts + 1} ranks of one machine"
    where += f", {epochs} epochs in batches of {batch}" + f", steps of {digits(1e3 * step)} ms" * (not here)

    def trials(part: Part, way: str, place: Hosts | None) -> None:
        for seed, case in product(range(seeds), cases):
            click.echo(f"{way}, {CASES[case]}, seed {seed} ...", err=True)
            settings = {"data": "teacher", "batch": batch, "epochs": epochs, "seed": seed, **WAYS[way]}
            deaths = period if case in ("killed", "both") else 0.0
            trial = Trial(settings, hosts, step, case in ("slow", "both"), deaths, seconds)
            found = run(place, trial, partial(Row, where, way, CASES[case], seed, hosts, batch, epochs))
            if isinstance(found, str):
                draft.miss(part, f"{way}, {CASES[case]}, seed {seed}: {found}")
            else:
                part.rows.append(found)
            draft.write()

    for way in ways:
        part = draft.start_here(f"{way} ({', '.join(cases)}), {where}")
        if network:
            draft.on_hosts(part, network, name, partial(trials, part, way))
        else:
            trials(part, way, None)


command = options.verb(
    KIND,
    KIND.name,
    "Ways to train together, undisturbed, with a slow host, and with hosts that die and come back.",
    _measure,
    click.option(
        "--ways", type=Chosen("names", "way", WAYS), default=",".join(PRESETS), show_default=True, help="What to try."
    ),
    click.option(
        "--cases",
        type=Chosen("names", "case", CASES),
        default=",".join(CASES),
        show_default=True,
        help="What befalls them.",
    ),
    click.option(
        "--hosts", type=click.IntRange(1, plan.MOST_HOSTS), default=8, show_default=True, help="With a worker on each."
    ),
    click.option("--here", is_flag=True, help="Ranks of this machine instead of virtual hosts: for accuracy alone."),
    options.rate("1gbit"),
    click.option(
        "--seconds", type=click.FloatRange(5), default=60, show_default=True, help="Of a run that nothing disturbs."
    ),
    click.option("--period", type=click.FloatRange(1), default=15, show_default=True, help="Seconds between deaths."),
    click.option("--batch", type=click.IntRange(1), default=64, show_default=True, help="Of all workers together."),
    click.option("--epochs", type=click.IntRange(1), default=6, show_default=True, help="Of each run."),
    click.option("--seeds", type=click.IntRange(1), default=1, show_default=True, help="Runs of each."),
    options.NAME,
)
