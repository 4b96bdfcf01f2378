"""Command definition, result types and report tables of `hpcdist bench faults`."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import click

from hpcdist import algorithms
from hpcdist.faults.injection.command import run_with_faults
from hpcdist.faults.injection.injector import KILL
from hpcdist.tools.bench.faults import recovery, training
from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.launch import Hosts
from hpcdist.tools.bench.harness.processes import ProcessError
from hpcdist.tools.cluster import plan
from hpcdist.util.sampling import Spread, digits, order

KILLS, TRAINING = "ranks killed", "training"
TIME_LOST = "time lost to a killed rank"
WITHOUT, WITH = "without", "with it"
RING, SPARING, EVEN = "ring", "sparing", "a ring of hosts that are all alike"
SHADOW, SLOW, SEEN = "shadow", "slow", "seen"  # benchmarks that the rank program can run
STEPS, SUMS = {"sums": 5, "turns": 40}, {"sums": 1, "turns": 20}
FAST, HALF = 2 * 10**8, 10**8  # bit/s of normal and slow links; low enough that the CPU is not the bottleneck
SMALL, SMALL_SUMS = 1 << 16, {"sums": 50, "turns": 400}  # smallest size at which tracking should be cheap
RANKS, NBYTES = 8, 100_000  # ranks and buffer bytes of the all-reduces in which ranks are killed
NAMES = [name for name in algorithms.ALLREDUCE if name != "hierarchical"]

HEADS = {
    KILLS: ("ranks killed", "trials", "time until the survivors have the result [ms]"),
    TIME_LOST: ("recovery", "trials", "time lost [ms]"),
}
# Display labels of the case names that are stored in the JSON report.
LABELS = {
    EVEN: "baseline: ring without a slow host",
    SPARING: "straggler-aware (`sparing`)",
    training.NOBODY: "none",
    training.RANK: "rank killed, survivors continue",
    training.HOST: "host killed, job restarted",
}

EXPLANATION = """\
This benchmark measures recovery from failures and the overhead of the fault-tolerance features. Times are medians, with
the 10th to 90th percentile in parentheses. Ratios are medians paired by round, with one-sided 95 % bounds.

- **Recovery**: ranks are killed at a random step of an all-reduce, some of them while the others are recovering from
  the first failure. The surviving ranks continue until only two remain.
- **Time lost**: three ranks of one machine train a small network, and one is killed halfway between two checkpoints,
  which are 50 steps apart. The time lost is the delay of the next new steps. The replicated job only all-reduces.
- **Shadow rank**: an extra rank receives the reduced gradients and writes checkpoints without blocking training. A step
  consists of simulated computation (a sleep) and a gradient all-reduce.
- **Training**: a rank or a whole host is killed at regular intervals. After a rank failure, the surviving ranks
  continue. After a host failure, mpirun aborts the job, which is restarted once the host has been replaced.
- **Slow host**: one host has half the link rate of the others. A ring runs at the speed of that host, whereas the
  straggler-aware algorithm sends less data through it.
- **Progress tracking**: the watchdog can read a rank's progress through an all-reduce at any time. The overhead is
  measured against a runner without this tracking.
"""


class FaultResult(saved.Row):
    """One sample of a fault-tolerance benchmark.

    Attributes:
        case: Name of the measured variant, such as an algorithm or a kind of failure.
        value: Seconds of a recovery, step or all-reduce; for a training run, the test accuracy.
        wrong: Number of incorrect result elements.
    """

    case: str
    value: float
    wrong: int = 0

    def problems(self) -> list[str]:
        """Return an error message if the all-reduce result was incorrect."""
        return [f"{self.case}: {self.wrong} elements wrong"] if self.wrong else []


Part = saved.ReportPart[FaultResult]


def losses(seed: int, ranks: int = RANKS) -> tuple[list[dict[str, Any]], list[int]]:
    """Generate a random fault-injection scenario: all-reduces that each lose one or two ranks, until two remain.

    Returns:
        The calls, in the format of `faults.injection.command.run_with_faults`, and the surviving ranks.
    """
    draw = random.Random(seed)
    left, calls = [*range(ranks)], []
    while len(left) > 2:
        name = draw.choice(NAMES)
        steps = len(algorithms.allreduce(name, len(left)).steps)
        lost = draw.sample(left, min(draw.choice([1, 1, 2]), len(left) - 2))
        events = {lost[0]: (KILL, draw.randrange(steps + 1)), **dict.fromkeys(lost[1:], (KILL, -1))}
        calls.append({"algorithm": name, "events": events})
        left = [rank for rank in left if rank not in lost]
    return calls, left


def _kill(draft: Draft[Part], kills: int, seed: int) -> None:
    """Run fault-injection jobs until `kills` ranks have been killed, and record the recovery times."""
    part, begun = draft.start_here(KILLS), time.monotonic()
    while kills > 0:
        calls, left = losses(seed)
        try:
            found = run_with_faults(RANKS, NBYTES, calls)
        except click.ClickException as error:
            part.wrong.append(f"seed {seed}: {error.message}")
        else:
            if found["survivors"] != left:
                part.wrong.append(f"seed {seed}: the surviving ranks are {found['survivors']}, expected {left}")
            for call, seconds in zip(calls, found["recovery_s"], strict=True):
                part.rows.append(FaultResult(f"{len(call['events'])} at once", seconds))
            part.rows[-1].wrong = found["wrong"]
        kills, seed = kills - RANKS + len(left), seed + 1
        part.seconds = time.monotonic() - begun
        draft.write()


def _recover(draft: Draft[Part], trials: int) -> None:
    """Record the time that each way of recovering loses to a killed rank, `trials` times."""
    part, begun = draft.start_here(TIME_LOST), time.monotonic()
    for trial in range(trials):
        for way in order([*recovery.WAYS], trial):
            click.echo(f"{way}, trial {trial} ...", err=True)
            try:
                part.rows.append(FaultResult(way, recovery.seconds_lost(way)))
            except ProcessError as error:
                draft.miss(part, f"{way}: {error}")
            part.seconds = time.monotonic() - begun
            draft.write()


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name.capitalize()}", ""]
    cases = {
        case: [row.value for row in part.rows if row.case == case] for case in dict.fromkeys(r.case for r in part.rows)
    }
    if name in HEADS:
        lines = ([case, str(len(values)), page.milliseconds(Spread.of(values))] for case, values in cases.items())
        yield from page.rows(HEADS[name], lines)
    elif name.startswith(TRAINING):
        lines = (
            [_label(case), ", ".join(f"{100 * value:.2f} %" for value in values)] for case, values in cases.items()
        )
        yield from page.rows(("failures", "test accuracy, by seed"), lines)
    elif EVEN in cases:
        times = ([_label(case), page.milliseconds(Spread.of(cases[case])), _over(cases, case, EVEN)] for case in cases)
        yield from page.rows(("all-reduce", "time [ms]", "relative to baseline"), times)
    else:
        what, feature, unit, factor = (
            ("A step", "a shadow rank", "ms", 1e3)
            if "host" in name
            else ("An all-reduce", "progress tracking", "us", 1e6)
        )
        off, on = (f"{digits(factor * Spread.of(cases[case]).median)} {unit}" for case in (WITHOUT, WITH))
        yield f"{what} takes {off} without {feature} and {on} with it, a ratio of {_over(cases, WITH, WITHOUT)}."
        yield ""


def _label(case: str) -> str:
    """Translate a variant's name from the JSON report, which may end in ": N times", into its display label."""
    name, _, count = case.partition(": ")
    return LABELS.get(name, name) + (f" (kills: {count.removesuffix(' times')})" if count else "")


def _over(cases: Mapping[str, Sequence[float]], variant: str, other: str) -> str:
    """Format the time of `variant` as a percentage of that of `other`, comparing round by round."""
    return page.percent(Spread.bounded([a / b for a, b in zip(cases[variant], cases[other], strict=True)]), 1)


text = page.by_part("Fault tolerance", EXPLANATION, _section, "All surviving ranks had correct results.")
KIND = ReportKind("faults", "faults", Part, text)


def _measure(
    draft: Draft[Part],
    kills: int,
    seed: int,
    hosts: tuple[int, ...],
    rate: int,
    nbytes: int,
    slow_nbytes: int,
    watched: bool,
    seeds: int,
    period: float,
    name: str,
    recoveries: int,
) -> None:
    if recoveries:
        _recover(draft, recoveries)
    if kills:
        _kill(draft, kills, seed)
    ranks = partial(jobs.run_jobs, draft, "hpcdist.tools.bench.faults.ranks")
    if nbytes:
        ranks({"what": SHADOW, "nbytes": nbytes, **STEPS}, (), [count + 1 for count in hosts], rate, name)
    for count in hosts:
        if slow_nbytes and count > 2:  # the baseline is a ring without the slow host
            ranks({"what": SLOW, "nbytes": slow_nbytes, **SUMS}, (), [count], FAST, name, slow={f"n{count}": HALF})
    if watched:
        ranks({"what": SEEN, "nbytes": SMALL, **SMALL_SUMS}, [2])
    for count in hosts if seeds else ():
        part, begun = draft.start_here(f"{TRAINING} on {count} hosts"), time.monotonic()

        def train(place: Hosts, part: Part = part, begun: float = begun) -> None:
            for case, accuracy in training.runs(place, seeds, period):
                part.rows.append(FaultResult(case, accuracy))
                part.seconds = time.monotonic() - begun
                draft.write()

        draft.on_hosts(part, plan.network(count, rate), name, train)


command = options.subcommand(
    KIND,
    KIND.name,
    "Measure recovery from rank and host failures, and the overhead of the fault-tolerance features.",
    _measure,
    options.integer(
        "--kills", 500, "Total number of ranks to kill during all-reduces. 0 skips the recovery benchmark.", least=0
    ),
    click.option(
        "--seed",
        type=int,
        default=0,
        help="Random seed that selects which ranks are killed, and in which step of the all-reduce.",
    ),
    options.numbers(
        "--hosts",
        "8",
        "Comma-separated virtual host counts, with one rank per host. The --nbytes benchmark adds a host for the "
        "checkpoint writer. The --slow-nbytes benchmark skips counts below 3.",
    ),
    options.rate("1gbit"),
    options.size(
        "--nbytes",
        "1MiB",
        "Gradient size in bytes for measuring the cost of a shadow rank (an extra rank that writes checkpoints). "
        "0 skips that benchmark.",
    ),
    options.size(
        "--slow-nbytes",
        "16MiB",
        "All-reduce size in bytes for the benchmark in which one host has a slow link. 0 skips that benchmark.",
    ),
    click.option(
        "--watched/--no-watched",
        default=True,
        help="Measure the cost of tracking an all-reduce's progress, which the watchdog uses to report hangs.",
    ),
    options.integer(
        "--seeds",
        2,
        "Number of random seeds with which to train while ranks or hosts are killed. 0 skips the training runs.",
        least=0,
    ),
    options.real("--period", 60, "Seconds between two injected rank or host failures during training.", least=1),
    options.integer("--recoveries", 0, "Number of times to kill a rank under each way of recovering.", least=0),
    options.NAME,
)
