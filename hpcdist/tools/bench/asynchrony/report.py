"""Command, result rows, tables and staleness histograms of `hpcdist bench asynchrony`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

import click
import numpy as np

from hpcdist.sgd.reduction.methods import METHODS
from hpcdist.sweep.record import grouped
from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.launch import Hosts, place_of
from hpcdist.tools.cluster import plan
from hpcdist.train.asynchrony.presets import PRESETS
from hpcdist.util.parameters import Chosen
from hpcdist.util.sampling import digits, margin

ALONE, SLOW, KILLED = "undisturbed", "one host at a quarter of the speed", "a host dies again and again"
BOTH = "a slow host, and others that die again and again"
CASES = {"alone": ALONE, "slow": SLOW, "killed": KILLED, "both": BOTH}
# Display labels of the case names that are stored in the JSON report.
LABELS = {
    ALONE: "undisturbed",
    SLOW: "one straggler at 1/4 speed",
    KILLED: "repeated host failures",
    BOTH: "straggler and repeated host failures",
}
PLAIN = "synchronous"
WAYS: dict[str, dict[str, Any]] = {name: {"preset": name} for name in PRESETS}
SELDOM = {"preset": "diloco", "rules": "steps=100,inner=0.12,rate=0.7,momentum=0.9"}  # outer step as in the paper
WAYS |= {"diloco-100": SELDOM, "diloco-100-2bit": {**SELDOM, "codec": "levels:4"}}
ALL_REDUCE = "all-reduce"  # ordinary data-parallel training, without a server
WAYS |= {ALL_REDUCE: {}} | {f"{ALL_REDUCE}-{codec}": {"codec": codec} for codec in METHODS}

EXPLANATION = f"""\
An MLP is trained on the data set in the heading, or on `teacher` if it names none.
Each host runs one worker, and the first host also runs the parameter
server. Worker steps are padded to a fixed duration, so that the CPU speed of the machine does not affect the results. A
failed host is replaced after one failure period (`--period`). All figures are means over seeds.
`{ALL_REDUCE}` is ordinary data-parallel training, with the codec that its name gives. Its steps are not padded.

- **Accuracy vs. {PLAIN}**: test accuracy minus that of the undisturbed {PLAIN} run with the same seed, batch size and
  epochs, in percentage points. That baseline does not depend on the number of workers. The 95 % lower confidence bound
  (Student's t) is in parentheses.
- **Merges**: the number of times that the server merged updates (the minimum over seeds).
- **Mean staleness**: the number of model versions by which a merged update was out of date.
- **Time to target**: time to reach the target accuracy given above the table, which is `--target`, or one
  percentage point below the lowest final accuracy of the table's undisturbed runs. Each epoch has four evaluations.
- **Slowdown**: time to target divided by the preset's undisturbed time, multiplied by the fraction of compute capacity
  that remained. At 1, stragglers and failures cost only the work that those hosts did not do.
- **Goodput**: merged samples as a fraction of the samples that the live hosts could have computed at their own speeds.
- **Relative traffic**: bytes per merged sample through the first host's network interface, relative to {PLAIN}.
"""


class AsynchronyResult(saved.Row):
    """Result of one asynchronous training run.

    Attributes:
        place: Description of the setup (hosts, epochs, batch size). Runs with the same setup share a table.
        way: Name of the training configuration, a key of `WAYS`.
        case: Fault scenario, a value of `CASES`.
        seed: Random seed of the run.
        workers: Number of workers.
        batch: Global batch size, in samples.
        epochs: Number of epochs.
        curve: (elapsed seconds, test accuracy) at each evaluation.
        samples: Number of samples whose updates were merged.
        goodput: `samples` as a fraction of the samples that the live hosts could have computed.
        capacity: Available compute capacity as a fraction of that of an undisturbed run.
        nbytes: Bytes sent and received by the server's host; 0 without virtual hosts.
        merges: Number of merges of the first model fragment.
        behind: Staleness histogram: the number of merged updates that were 0, 1, 2, ... versions old.
        deaths: Number of workers killed.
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
        """Test accuracy at the end of the run."""
        return self.curve[-1][1]

    def reached(self, accuracy: float) -> float | None:
        """Return the seconds until the run reached `accuracy`, interpolated linearly, or None if it never did."""
        before = (0.0, 0.0)
        for now in self.curve:
            if now[1] >= accuracy:
                return before[0] + (now[0] - before[0]) * (accuracy - before[1]) / (now[1] - before[1])
            before = now
        return None


Part = saved.ReportPart[AsynchronyResult]


HEAD = ("preset", "scenario", "seeds", "accuracy", f"accuracy vs. {PLAIN}", "merges", "mean staleness")
ON_HOSTS = ("time to target", "slowdown", "goodput", "relative traffic")


def _accuracy_gain(runs: Sequence[AsynchronyResult], plain: Sequence[AsynchronyResult]) -> str:
    """Format the mean test accuracy of `runs` minus that of synchronous runs, in percentage points.

    Each run is paired with the run in `plain` that has the same seed, batch size and epochs. The 95 % lower confidence
    bound follows in parentheses.
    """
    theirs = {(row.seed, row.batch, row.epochs): row.accuracy for row in plain}
    pairs = [(row.accuracy, theirs.get((row.seed, row.batch, row.epochs))) for row in runs]
    above = np.array([100 * (ours - other) for ours, other in pairs if other is not None])
    if not above.size:
        return "-"
    return f"{above.mean():+.2f}" + (f" ({above.mean() - margin(above):+.2f})" if above.size > 1 else "")


def _bytes(runs: Sequence[AsynchronyResult], plain: Sequence[AsynchronyResult]) -> str:
    """Format the network bytes per training sample of `runs`, relative to comparable synchronous runs in `plain`."""
    alike = [row for row in plain if row.nbytes and (row.workers, row.batch) == (runs[0].workers, runs[0].batch)]
    if not alike:
        return "-"
    ours, theirs = (mean(row.nbytes / row.samples for row in rows) for rows in (runs, alike))
    return f"1/{digits(theirs / ours)}" if 2 * ours < theirs else f"{ours / theirs:.2f}"


def _time(runs: Sequence[AsynchronyResult], accuracy: float) -> float:
    """Return the mean seconds to reach `accuracy`, or 0 if any run does not reach it."""
    times = [row.reached(accuracy) or 0.0 for row in runs]
    return mean(times) if times and all(times) else 0.0


def _table(rows: Sequence[AsynchronyResult], plain: Sequence[AsynchronyResult], target: float | None) -> Iterator[str]:
    """Yield the Markdown table for one setup (hosts, epochs, batch size), with a row per preset and fault scenario.

    `plain` holds the synchronous baseline runs. Times are shown only for runs on virtual hosts.
    """
    groups = grouped(rows, lambda row: (row.way, row.case))
    wanted = target or min(row.accuracy for row in [row for row in rows if row.case == ALONE] or rows) - 0.01
    on_hosts, lines = bool(rows[0].nbytes), []
    for (preset, case), runs in groups.items():
        stale = mean(np.average(range(len(row.behind)), weights=row.behind) for row in runs)
        failures = f" ({runs[0].deaths} killed)" if runs[0].deaths else ""
        line = [preset, LABELS.get(case, case) + failures, str(len(runs))]
        line += [f"{100 * mean(row.accuracy for row in runs):.2f} %", _accuracy_gain(runs, plain)]
        line += [str(min(row.merges for row in runs)), f"{stale:.2f}"]
        if on_hosts:
            time, usual = _time(runs, wanted), _time(groups.get((preset, ALONE), []), wanted)
            line.append(f"{digits(time)} s" if time else "-")
            line.append(f"{time / usual * mean(row.capacity for row in runs):.2f}" if time and usual else "-")
            line += [f"{100 * mean(row.goodput for row in runs):.0f} %", _bytes(runs, plain)]
        lines.append(line)
    if on_hosts:
        yield from [f"Target accuracy: {100 * wanted:.1f} %.", ""]
    yield from page.rows(HEAD + ON_HOSTS if on_hosts else HEAD, lines)


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """Render the report as Markdown."""
    body = [EXPLANATION]
    plain = [row for row in report.rows if row.way in (PLAIN, ALL_REDUCE) and row.case == ALONE]
    targets = {row.place: part.config.get("target") for part in report.parts.values() for row in part.rows}
    for place, target in targets.items():
        body += [f"## {place}", "", *_table([row for row in report.rows if row.place == place], plain, target)]
    body += page.picture("Staleness of merged updates", figures.get("staleness"))
    return page.page("Asynchronous training with stragglers and host failures", report, body, "")


def draw(folder: Path, report: saved.Report[Part]) -> list[Path]:
    """Draw staleness histograms, one panel per preset, and return the paths of the image files."""
    from hpcdist.util import charts

    rows = [row for row in report.rows if row.place == report.rows[-1].place and not row.seed]
    ways = list(dict.fromkeys(row.way for row in rows))
    if not ways:
        return []
    grid = charts.panels(len(ways), (4.2, 1.6), (1.5, 0.6))
    cases = list(CASES.values())
    for axes, preset in zip(grid.flat, ways, strict=False):
        for row in (row for row in rows if row.way == preset):
            place, count = cases.index(row.case), sum(row.behind)
            shares = [each / count for each in row.behind]
            at = [versions + 0.2 * (place - 1.5) for versions in range(len(shares))]
            axes.bar(at, shares, 0.2, label=LABELS[row.case], color=charts.COLOURS[place])
        axes.set_title(preset, fontsize="medium")
        axes.set_xlabel("staleness [model versions]")
        axes.set_xlim(-0.6, max(3, *(len(row.behind) for row in rows)) - 0.4)
        axes.xaxis.get_major_locator().set_params(integer=True)
        axes.set_ylabel("fraction of updates")
    figure = charts.finish(grid.flat[0].figure, "Staleness of merged updates")
    return charts.save(figure, [folder / "staleness.png"])


KIND = ReportKind("asynchrony", "asynchrony", Part, text, draw)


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
    data: str,
    learning_rate: float,
    target: float | None,
) -> None:
    from hpcdist.tools.bench.asynchrony.runs import Trial, run, training_samples  # imported late because it loads MPI

    if hosts < 3 and (cases != ("alone",) or not here):
        raise click.BadParameter(
            f"must be at least 3, got {hosts}; fewer hosts require --here --cases alone", param_hint="--hosts"
        )
    if cases != ("alone",) and any(way.startswith(ALL_REDUCE) for way in ways):
        raise click.BadParameter(f"{ALL_REDUCE} needs --cases alone", param_hint="--ways")
    network = None if here else plan.network(hosts, rate)
    samples = training_samples(data)
    step = seconds * batch / (epochs * samples)
    setup = [f"{hosts} hosts, {place_of(network)}" if network else f"{hosts + 1} ranks of one machine"]
    if data != "teacher":
        setup.append(Path(data).name)
    setup.append(f"{epochs} epochs in batches of {batch}")
    common = {"data": data, "batch": batch, "epochs": epochs, "learning_rate": learning_rate}
    if network:
        setup.append(f"steps of {digits(1e3 * step)} ms")
        common["eval_every"] = max(1, samples // (4 * batch))
    where = ", ".join(setup)

    def trials(part: Part, preset: str, place: Hosts | None) -> None:
        for seed, case in product(range(seeds), cases):
            click.echo(f"{preset}, {LABELS[CASES[case]]}, seed {seed} ...", err=True)
            settings = {**common, "seed": seed, **WAYS[preset]}
            deaths = period if case in ("killed", "both") else 0.0
            trial = Trial(settings, hosts, step, case in ("slow", "both"), deaths, seconds)
            found = run(place, trial, partial(AsynchronyResult, where, preset, CASES[case], seed, hosts, batch, epochs))
            if isinstance(found, str):
                draft.miss(part, f"{preset}, {LABELS[CASES[case]]}, seed {seed}: {found}")
            else:
                part.rows.append(found)
            draft.write()

    for preset in ways:
        part = draft.start_here(f"{preset} ({', '.join(cases)}), {where}")
        if network:
            draft.on_hosts(part, network, name, partial(trials, part, preset))
        else:
            trials(part, preset, None)


command = options.subcommand(
    KIND,
    KIND.name,
    "Compare asynchronous training presets: undisturbed, with a straggler, and with repeated host failures.",
    _measure,
    click.option(
        "--ways",
        type=Chosen("names", "way", WAYS),
        default=",".join(PRESETS),
        help=f"Comma-separated training presets to measure, or {ALL_REDUCE} and {ALL_REDUCE}-CODEC as baselines.",
    ),
    click.option(
        "--cases",
        type=Chosen("names", "case", CASES),
        default=",".join(CASES),
        help="Comma-separated fault scenarios: alone (no faults), slow (one straggler), killed (repeated host "
        "failures), both (a straggler and host failures).",
    ),
    options.integer("--hosts", 8, "Number of hosts, each running one worker.", most=plan.MAX_HOSTS),
    click.option(
        "--here",
        is_flag=True,
        help="Use ranks on this machine instead of virtual hosts. Only accuracy is reported, not time.",
    ),
    options.rate("1gbit"),
    options.real(
        "--seconds",
        60,
        "Intended duration of a training run without faults, in seconds. Steps are padded to reach it.",
        least=5,
    ),
    options.real(
        "--period",
        15,
        "Seconds between injected host failures. A failed host is replaced after the same time.",
        least=1,
    ),
    options.integer("--batch", 64, "Global batch size, summed over all workers."),
    options.integer("--epochs", 6, "Number of epochs per run."),
    options.integer("--seeds", 1, "Number of runs, with different seeds, per preset and scenario."),
    options.real("--learning-rate", 0.0, "Peak learning rate. 0 uses the optimizer's default.", least=0),
    options.real("--target", None, "Test accuracy, such as 0.85, whose time is reported.", least=0, most=1),
    options.NAME,
    options.DATA,
)
