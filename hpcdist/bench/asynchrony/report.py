"""`hpcdist bench asynchrony`: its options, its table, and how stale merged updates were."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from hpcdist.asynchrony.presets import PRESETS
from hpcdist.bench import options, page, saved
from hpcdist.bench.draft import Draft, Kind
from hpcdist.bench.start import Hosts
from hpcdist.cluster import plan
from hpcdist.util.parameters import Chosen
from hpcdist.util.sampling import digits

ALONE, SLOW, KILLED = "undisturbed", "one host at a quarter of the speed", "a host dies again and again"
BOTH = "a slow host, and others that die again and again"
CASES = {"alone": ALONE, "slow": SLOW, "killed": KILLED, "both": BOTH}
BATCH, TRAIN = 64, 20_000  # samples of a step of all workers, and of the task
PLAIN = "synchronous"
WAYS: dict[str, dict[str, Any]] = {name: {"preset": name} for name in PRESETS}
WAYS |= {  # local steps that send little
    "diloco-100": {**WAYS["diloco"], "rules": "steps=100"},
    "diloco-100-2bit": {**WAYS["diloco"], "rules": "steps=100", "codec": "levels:4"},
}

EXPLANATION = f"""\
Each host has a worker, the first one the server, too. A step of a worker takes a set time, so that the cores of this
machine do not set the pace. A host that dies is replaced after as long a time as lies between two deaths. "Goodput":
the samples that were merged, as a part of those that hosts could have computed while they were alive, each at its
speed. "Time": until the test accuracy is within one point of what {PLAIN} has at its end undisturbed; and beside it,
that over the time of the same preset undisturbed. Bytes are those of all messages for each sample that was merged,
beside those of {PLAIN}; with deaths, of the ranks that were left.
"""


class Row(saved.Row):
    """One run.

    Attributes:
        place: How many hosts, and seconds that a run takes undisturbed.
        way: What was tried, one of `WAYS`.
        case: What befell it.
        seed: Of the run.
        curve: Seconds and test accuracy, at each look.
        samples: That were merged.
        part: Of those that living hosts could have computed.
        nbytes: In messages of ranks that were left.
        merges: How many, of the first part.
        behind: How many merged updates were 0, 1, 2, ... versions behind.
        deaths: How many.
    """

    place: str
    way: str
    case: str
    seed: int
    curve: list[tuple[float, float]]
    samples: int
    part: float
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


def lines(rows: Sequence[Row]) -> Iterator[list[str]]:
    """A line for each run."""
    plain = next((row for row in rows if (row.way, row.case) == (PLAIN, ALONE)), rows[0])
    wanted = plain.accuracy - 0.01
    alone = {(row.way, row.seed): row.reached(wanted) for row in rows if row.case == ALONE}
    for row in rows:
        time, usual = row.reached(wanted), alone.get((row.way, row.seed))
        over = f" ({time / usual:.2f})" if time and usual else ""
        sent = row.nbytes / row.samples / (plain.nbytes / plain.samples)
        stale = sum(versions * count for versions, count in enumerate(row.behind)) / max(1, sum(row.behind))
        yield [
            row.way,
            row.case + (f", {row.deaths} times" if row.deaths else ""),
            f"{100 * row.accuracy:.2f} %",
            f"{digits(time)} s{over}" if time else "-",
            f"{100 * row.part:.0f} %",
            f"1/{digits(1 / sent)}" if sent < 1 else digits(sent),
            str(row.merges),
            f"{stale:.2f}",
        ]


HEAD = ("preset", "case", "accuracy", "time", "goodput", "bytes", "merges", "versions behind")


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """The report as Markdown."""
    body = [EXPLANATION]
    for place in dict.fromkeys(row.place for row in report.rows):
        body += [f"## {place}", "", *page.rows(HEAD, lines([row for row in report.rows if row.place == place]))]
    body += page.picture("how many versions behind merged updates were", figures.get("staleness"))
    return page.page("Who waits for whom", report, body, "")


def draw(folder: Path, report: saved.Report[Part]) -> list[Path]:
    """Histograms of staleness, a panel for each way."""
    from hpcdist.util import charts

    rows = [row for row in report.rows if row.place == report.rows[-1].place]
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
    hosts: tuple[int, ...],
    rate: int,
    seconds: float,
    period: float,
    epochs: int,
    seeds: int,
    name: str,
) -> None:
    from hpcdist.bench.asynchrony.runs import Trial, run  # which loads an MPI

    step = seconds * BATCH / (epochs * TRAIN)
    for count in hosts:
        where = f"{count} hosts, {seconds:g} s"

        def trials(place: Hosts, part: Part, way: str, count: int = count, where: str = where) -> None:
            for seed, case in ((seed, case) for seed in range(seeds) for case in cases):
                click.echo(f"{way}, {CASES[case]}, seed {seed} ...", err=True)
                settings = {"data": "teacher", "batch": BATCH, "epochs": epochs, "seed": seed, **WAYS[way]}
                deaths = period if case in ("killed", "both") else 0.0
                trial = Trial(settings, count, step, case in ("slow", "both"), deaths, seconds)
                found = run(place, trial, partial(Row, where, way, CASES[case], seed))
                if isinstance(found, str):
                    draft.miss(part, f"{way}, {CASES[case]}, seed {seed}: {found}")
                else:
                    part.rows.append(found)
                draft.write()

        for way in ways:
            part = draft.start_here(f"{way}, {where}")
            draft.on_hosts(part, plan.network(count, rate), name, partial(trials, part=part, way=way))


command = options.verb(
    KIND,
    KIND.name,
    "Ways to train together, undisturbed, with a slow host, and with hosts that die and come back.",
    _measure,
    click.option(
        "--ways", type=Chosen("names", "way", WAYS), default=",".join(WAYS), show_default=True, help="What to try."
    ),
    click.option(
        "--cases",
        type=Chosen("names", "case", CASES),
        default=",".join(CASES),
        show_default=True,
        help="What befalls them.",
    ),
    options.numbers("--hosts", "8", "Virtual, with a worker on each.", least=3),
    options.rate("1gbit"),
    click.option(
        "--seconds", type=click.FloatRange(5), default=60, show_default=True, help="Of a run that nothing disturbs."
    ),
    click.option("--period", type=click.FloatRange(1), default=15, show_default=True, help="Seconds between deaths."),
    click.option("--epochs", type=click.IntRange(1), default=6, show_default=True, help="Of each run."),
    click.option("--seeds", type=click.IntRange(1), default=1, show_default=True, help="Runs of each."),
    options.NAME,
)
