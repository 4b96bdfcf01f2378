"""`hpcdist bench pipelines`: its options and its table."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click
from msgspec import field

from hpcdist.bench.harness import options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.bench.harness.jobs import everywhere
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import BYTES

EXPLANATION = """\
Each rank sleeps as long as its passes take, so that many ranks can share few cores. "Foreseen" is the same schedule in
virtual time, without messages; "waiting" the part of the time in which a rank does nothing. Activations are the most
micro-batches of which a rank keeps those of all its layers. Medians over rounds, and the range of the middle 80 %. A
whole backward pass sends its result before it turns to the weights, and in virtual time after, so it can be sooner.

Where stages have experts, forward passes and gradients by the input also wait for tokens. "Exposed" is how much longer
a batch takes for that, as a part of all that waiting. DualPipe's pairs compute for one pass while the other waits.
"""


class Found(saved.Row):
    """A schedule.

    Attributes:
        schedule: Its name.
        micro_batches: How many.
        foreseen: Seconds in virtual time.
        seconds: Measured, on the slowest rank.
        busy: Seconds of passes on each rank.
        activations: The most that a rank keeps.
        tokens: Seconds for which the passes of each rank wait for tokens of experts.
    """

    schedule: str
    micro_batches: int
    foreseen: float
    seconds: Spread
    busy: float
    activations: float
    tokens: float = 0.0


class Part(saved.Part):
    """A number of ranks, or of hosts."""

    rows: list[Found] = field(default_factory=list)


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """The report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        body += [f"## {name}", "", *page.rows(HEAD, _lines([row for row in part.rows if not row.tokens]))]
        if any(row.tokens for row in part.rows):
            body += [f"## {name}, with experts", "", *page.rows(EXPOSED, _exposed(part.rows))]
    return page.page("Pipeline schedules", report, body, "")


HEAD = (
    "schedule",
    "micro-batches",
    "foreseen",
    "measured",
    "over foreseen",
    "waiting, foreseen",
    "waiting",
    "activations",
)


def _lines(rows: Sequence[Found]) -> Iterator[list[str]]:
    for row in sorted(rows, key=lambda row: (row.micro_batches, row.foreseen)):
        took, waits = row.seconds, [1 - row.busy / seconds for seconds in (row.foreseen, row.seconds.median)]
        ratio = f"{took.median / row.foreseen:.3f} ({took.low / row.foreseen:.3f} to {took.high / row.foreseen:.3f})"
        times = [f"{1e3 * seconds:.4g} ms" for seconds in (row.foreseen, took.median)]
        parts = [f"{100 * part:.1f} %" for part in waits]
        yield [row.schedule, str(row.micro_batches), *times, ratio, *parts, f"{row.activations:g}"]


EXPOSED = ("schedule", "micro-batches", "waiting for tokens", "exposed, foreseen", "exposed")


def _exposed(rows: Sequence[Found]) -> Iterator[list[str]]:
    """What tokens add to the time of each schedule."""
    without = {(row.schedule, row.micro_batches): row for row in rows if not row.tokens}
    for row in sorted((row for row in rows if row.tokens), key=lambda row: row.foreseen):
        other = without[row.schedule, row.micro_batches]
        more = row.foreseen - other.foreseen, row.seconds.median - other.seconds.median
        parts = [f"{100 * each / row.tokens:.1f} %" for each in more]
        yield [row.schedule, str(row.micro_batches), f"{1e3 * row.tokens:.4g} ms", *parts]


KIND = Kind("pipelines", "pipelines", Part, text)


def measure(
    draft: Draft[Part], ranks: tuple[int, ...], hosts: tuple[int, ...], rate: int, name: str, **asked: Any
) -> None:
    """A job for each number of ranks, then for each number of hosts."""
    everywhere(draft, "hpcdist.bench.pipelines.ranks", asked, ranks, hosts, rate, name)


command = options.verb(
    KIND,
    "pipelines",
    "Pipeline schedules on ranks whose passes take a given time, beside virtual time.",
    measure,
    options.numbers("--ranks", "4", "Numbers of ranks on this machine; 0 for none.", none=True),
    options.numbers("--hosts", "0", "Numbers of virtual hosts, with a rank on each; 0 for none.", none=True),
    options.rate("1gbit"),
    options.numbers("--micro-batches", "16,64", "Parts of a batch."),
    click.option(
        "--milliseconds",
        type=click.FloatRange(0.1, 1e4),
        default=20.0,
        show_default=True,
        help="Of a rank's forward pass, and of each half of its backward pass.",
    ),
    click.option(
        "--traffic",
        type=click.FloatRange(0, 10),
        default=1.0,
        show_default=True,
        help="How long passes wait for tokens of experts, in a second table, as a part of their computing; 0 for none.",
    ),
    click.option("--nbytes", type=BYTES, default="64KiB", show_default=True, help="Of what goes from stage to stage."),
    options.rounds(3, "Of each schedule."),
    options.NAME,
)
