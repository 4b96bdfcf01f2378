"""`hpcdist bench networks`: its options and its table."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import Any

import click

from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.cluster import plan, state
from hpcdist.cluster.command import RATE
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import BYTES, format_bytes

ALONE, APART, TOGETHER = KINDS = ("nothing else travels", "two networks", "one network")

EXPLANATION = """\
A step computes, asleep as a GPU would leave the cores alone, and adds up gradients around a ring of hosts. Meanwhile
each host reads the samples of its next step, and rank 0 writes a line into a log, in a folder that hosts mount from a
server; now and then a checkpoint is written there. With one network all that shares the links of the ranks. With two,
samples and logs come over the other one, and writers of checkpoints keep to a rate. Kinds take turns, some steps each.
"""


class Found(saved.Row):
    """Steps of one kind.

    Attributes:
        kind: One of KINDS.
        steps: How many.
        seconds: Of a step, on the slowest rank: median, and the middle 80 %.
        late: The 95th percentile.
        sent: Bytes that rank 0's host has sent over each interface, in a step.
        received: Likewise.
    """

    kind: str
    steps: int
    seconds: Spread
    late: float
    sent: dict[str, int]
    received: dict[str, int]


Part = saved.Part[Found]
HEAD = (
    "",
    "steps",
    "a step",
    "95 % take at most",
    "more than with nothing else",
    "a host sends, and receives, in a step",
)


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}", ""]
    yield from page.rows(HEAD, _lines(part))


def _lines(part: Part) -> Iterator[list[str]]:
    alone = next(row for row in part.rows if row.kind == ALONE)
    for row in part.rows:
        ways = (f"{name} {format_bytes(row.sent[name])}, {format_bytes(row.received[name])}" for name in row.sent)
        times = (f"{digits(1e3 * each)} ms" for each in (row.seconds.median, row.late))
        yield [row.kind, str(row.steps), *times, f"{row.late / alone.late - 1:.1%}", "; ".join(ways)]


text = page.by_part("One network, or two", EXPLANATION, _section)
KIND = Kind("networks", "networks", Part, text)


def _measure(draft: Draft[Part], hosts: tuple[int, ...], rate: int, front_rate: int, name: str, **asked: Any) -> None:
    with tempfile.TemporaryDirectory(prefix="hpcdist-bench-") as folder:
        points = {way: state.folder(name) / way for way in ("back", plan.FRONT)}
        more: dict[str, Any] = {"front_rate": front_rate, "folder": folder}
        jobs.everywhere(draft, "hpcdist.bench.networks.ranks", {**asked, **points}, (), hosts, rate, name, **more)


command = options.verb(
    KIND,
    KIND.name,
    "Training steps while data, logs and checkpoints travel, over one network or two.",
    _measure,
    options.numbers("--hosts", "4", "Virtual, with a rank on each."),
    options.rate("200mbit"),
    click.option("--front-rate", type=RATE, default="200mbit", show_default=True, help="Of the second network."),
    click.option("--nbytes", type=BYTES, default="1MiB", show_default=True, help="Of gradients."),
    click.option(
        "--batch-bytes", type=BYTES, default="768KiB", show_default=True, help="Of a rank's samples in a step."
    ),
    click.option("--steps", type=click.IntRange(20), default=500, show_default=True, help="Of each kind."),
    options.NAME,
)
