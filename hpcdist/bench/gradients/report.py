"""`hpcdist bench gradients`: its options, the least that a step can take, its tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import click

from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import Kind
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import BYTES, format_bytes

APART, BUCKETS, SPLIT = "one after the other", "buckets", "split"  # ways to take a step
SLEEPS, COMPUTES = "sleeps", "matrix products"  # what stands for the model
BACKWARD = (1.0, 0.5)  # passes as long as the messages, and half as long; the forward pass takes half of it

EXPLANATION = """\
A step computes forward, then backward, and adds up gradients of float32, a bucket as soon as its layers are there.
"Hidden" is the time that this saves beside sending all of them after the backward pass, as a share of the most that it
could save with so many buckets: the last one always travels alone. Split, sums are scattered under the backward pass
and parameters gathered under the next forward pass. Where the model sleeps, it leaves its core to the messages, as one
on a GPU does; matrix products share the cores with them. Medians over rounds, and the range of the middle 80 %.
"""


class Found(saved.Row):
    """Steps of one length.

    Attributes:
        model: SLEEPS or COMPUTES.
        backward: Seconds of a backward pass, over those of the messages alone.
        nbytes: Of the gradient.
        buckets: How many.
        messages: Seconds of the messages alone.
        seconds: Way -> of a step on the slowest rank.
        hidden: Share of what buckets could hide, by round.
        faster: Time of a step in buckets over one that is split, by round.
        wrong: Elements, on all ranks.
    """

    model: str
    backward: float
    nbytes: int
    buckets: int
    messages: float
    seconds: dict[str, Spread]
    hidden: Spread
    faster: Spread
    wrong: int

    def problems(self) -> list[str]:
        """Wrong elements."""
        return [f"{self.model}: {self.wrong} elements"] if self.wrong else []


Part = saved.Part[Found]


def least(forward: float, backward: float, messages: float, buckets: int) -> float:
    """The least that a step in buckets can take, each of which starts when its part of the backward pass is done."""
    end = 0.0
    for number in range(1, buckets + 1):
        end = max(end, number * backward / buckets) + messages / buckets
    return forward + end


HEAD = ("the model", "backward pass, over messages", APART, BUCKETS, "hidden", SPLIT, "buckets' time over split")


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}: {format_bytes(part.rows[0].nbytes)} in {part.rows[0].buckets} buckets", ""]
    yield from page.rows(HEAD, _lines(part.rows))


def _lines(rows: Sequence[Found]) -> Iterator[list[str]]:
    for row in rows:
        took = {way: f"{1e3 * spread.median:.4g} ms" for way, spread in row.seconds.items()}
        faster = f"{row.faster.median:.2f} ({row.faster.low:.2f} to {row.faster.high:.2f})"
        lengths = f"{row.backward:g} ({1e3 * row.messages:.4g} ms)"
        yield [row.model, lengths, took[APART], took[BUCKETS], page.percent(row.hidden), took[SPLIT], faster]


text = page.by_part(
    "Messages hidden in a training step", EXPLANATION, _section, "Every element of every sum was right."
)
KIND = Kind("gradients", "gradients", Part, text)

command = jobs.verb(
    KIND,
    "hpcdist.bench.gradients.ranks",
    "How much of a training step's messages is hidden behind its computation, in buckets and split.",
    click.option("--nbytes", type=BYTES, default="8MiB", show_default=True, help="Of the gradient, in 16 layers."),
    click.option("--bucket-bytes", type=BYTES, default="1MiB", show_default=True, help="Of a bucket, at least."),
    options.numbers("--ranks", "0", "Numbers of ranks on this machine; 0 for none.", none=True),
    options.numbers("--hosts", "4", "Numbers of virtual hosts, with a rank on each; 0 for none.", none=True),
    options.rate("200mbit"),
    options.rounds(9, "At most, of each kind of step."),
    options.seconds(60, "Seconds, about so many for each number of ranks."),
    options.NAME,
)
