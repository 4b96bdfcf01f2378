"""`hpcdist bench faults`: its options and its tables."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import click

from hpcdist import algorithms
from hpcdist.bench.faults import training
from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.bench.harness.launch import Hosts
from hpcdist.cluster import plan
from hpcdist.faults.injection.command import play
from hpcdist.faults.injection.injector import KILL
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import BYTES

KILLS, TRAINING = "ranks killed", "training"
WITHOUT, WITH = "without", "with it"
RING, SPARING, EVEN = "ring", "sparing", "a ring of hosts that are all alike"
SHADOW, SLOW, SEEN = "shadow", "slow", "seen"  # what ranks are asked for
STEPS, SUMS = {"sums": 5, "turns": 40}, {"sums": 1, "turns": 20}
FAST, HALF = 2 * 10**8, 10**8  # bit/s of links beside a slow one: such that the cores of this machine keep up
SMALL, SMALL_SUMS = 1 << 16, {"sums": 50, "turns": 400}  # bytes from which on a watchdog is to cost little
RANKS, NBYTES = 8, 100_000  # of the sums in which ranks are killed
NAMES = [name for name in algorithms.ALLREDUCE if name != "hierarchical"]

EXPLANATION = """\
Ranks are killed in a step of a sum, drawn by seed, and some of them while the others recover from the first loss; those
that are left go on, until two are. A shadow is one more rank that listens to the sums of gradients, to write
checkpoints for which nobody waits: a step computes, asleep, and adds up gradients. Training runs lose a rank, or a
whole host, again and again: without a rank the others go on; without a host mpirun ends the job, which is started again
once there is another one. A host with half the rate of the others slows down a ring, and not one that spares it.
Watchdogs see at any time how far a rank is; beside such sums are others of which they see nothing.
"""


class Found(saved.Row):
    """One trial.

    Attributes:
        case: What was tried.
        value: Seconds of a recovery or of a step; of a training run, its accuracy.
        wrong: Elements that were.
    """

    case: str
    value: float
    wrong: int = 0

    def problems(self) -> list[str]:
        """Wrong sums."""
        return [f"{self.case}: {self.wrong} elements wrong"] if self.wrong else []


Part = saved.Part[Found]


def losses(seed: int, ranks: int = RANKS) -> tuple[list[dict[str, Any]], list[int]]:
    """Sums that lose one or two ranks each until two are left, for `faults.injection.command.play`; and who is left."""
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
    """Jobs, one after the other, until so many ranks were killed."""
    part, begun = draft.start_here(KILLS), time.monotonic()
    while kills > 0:
        calls, left = losses(seed)
        try:
            found = play(RANKS, NBYTES, calls)
        except click.ClickException as error:
            part.wrong.append(f"seed {seed}: {error.message}")
        else:
            if found["survivors"] != left:
                part.wrong.append(f"seed {seed}: ranks {found['survivors']} are left, and not {left}")
            for call, seconds in zip(calls, found["recovery_s"], strict=True):
                part.rows.append(Found(f"{len(call['events'])} at once", seconds))
            part.rows[-1].wrong = found["wrong"]
        kills, seed = kills - RANKS + len(left), seed + 1
        part.seconds = time.monotonic() - begun
        draft.write()


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name.capitalize()}", ""]
    cases = {
        case: [row.value for row in part.rows if row.case == case] for case in dict.fromkeys(r.case for r in part.rows)
    }
    if name == KILLS:
        lines = ([case, str(len(values)), page.milliseconds(Spread.of(values))] for case, values in cases.items())
        yield from page.rows(("killed", "times", "until the others had the sum [ms]"), lines)
    elif name.startswith(TRAINING):
        lines = ([case, ", ".join(f"{100 * value:.2f} %" for value in values)] for case, values in cases.items())
        yield from page.rows(("lost", "test accuracy, by seed"), lines)
    elif EVEN in cases:
        times = ([case, page.milliseconds(Spread.of(cases[case])), _over(cases, case, EVEN)] for case in cases)
        yield from page.rows(("all-reduce", "time [ms]", "of the first"), times)
    else:
        what, unit, factor = ("sum", "us", 1e6) if "host" not in name else ("step", "ms", 1e3)
        steps = (f"{digits(factor * Spread.of(cases[case]).median)} {unit}" for case in (WITHOUT, WITH))
        yield f"A {what} takes {' without and '.join(steps)} with it: {_over(cases, WITH, WITHOUT)} of the time."
        yield ""


def _over(cases: Mapping[str, Sequence[float]], ours: str, other: str) -> str:
    """Of pairs, how much of the other one's time it takes."""
    return page.percent(Spread.bounded([a / b for a, b in zip(cases[ours], cases[other], strict=True)]), 1)


text = page.by_part("Ranks and hosts that die", EXPLANATION, _section, "All that were left had the right sums.")
KIND = Kind("faults", "faults", Part, text)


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
) -> None:
    if kills:
        _kill(draft, kills, seed)
    ranks = partial(jobs.everywhere, draft, "hpcdist.bench.faults.ranks")
    if nbytes:
        ranks({"what": SHADOW, "nbytes": nbytes, **STEPS}, (), [count + 1 for count in hosts], rate, name)
    for count in hosts if slow_nbytes else ():
        ranks({"what": SLOW, "nbytes": slow_nbytes, **SUMS}, (), [count], FAST, name, slow={f"n{count}": HALF})
    if watched:
        ranks({"what": SEEN, "nbytes": SMALL, **SMALL_SUMS}, [2])
    for count in hosts if seeds else ():
        part, begun = draft.start_here(f"{TRAINING} on {count} hosts"), time.monotonic()

        def train(place: Hosts, part: Part = part, begun: float = begun) -> None:
            for case, accuracy in training.runs(place, seeds, period):
                part.rows.append(Found(case, accuracy))
                part.seconds = time.monotonic() - begun
                draft.write()

        draft.on_hosts(part, plan.network(count, rate), name, train)


command = options.verb(
    KIND,
    KIND.name,
    "Ranks and hosts that die: how soon the others go on, and what that does to a training run.",
    _measure,
    click.option("--kills", type=click.IntRange(0), default=500, show_default=True, help="Of ranks, in sums."),
    click.option("--seed", type=int, default=0, show_default=True, help="Chooses ranks and steps."),
    options.numbers("--hosts", "8", "Virtual, with a rank on each; a shadow has one more."),
    options.rate("1gbit"),
    click.option(
        "--nbytes", type=BYTES, default="1MiB", show_default=True, help="Of gradients beside a shadow; 0: none."
    ),
    click.option(
        "--slow-nbytes", type=BYTES, default="16MiB", show_default=True, help="Of sums with a slow host; 0: none."
    ),
    click.option(
        "--watched/--no-watched",
        default=True,
        show_default=True,
        help="What it costs that others see how far a sum is.",
    ),
    click.option("--seeds", type=click.IntRange(0), default=2, show_default=True, help="Of training runs."),
    click.option("--period", type=click.FloatRange(1), default=60, show_default=True, help="Seconds between losses."),
    options.NAME,
)
