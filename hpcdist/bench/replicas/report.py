"""`hpcdist bench replicas`: its options and its table."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import click

from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import format_bytes

PLAIN, CHECKSUMS, DATA = WAYS = ("plain ranks", "replicas, logs of checksums", "replicas, logs of data")

EXPLANATION = """\
Each host has a rank. Some of them are the first ranks of groups of replicas, and add up numbers among themselves, as if
there were no others; then all of them do so together, and could lose a minority of each group. All ways take turns;
ratios are of one round each. What is predicted comes from the messages of each way, and prices that were fitted to the
first ranks.
"""


class Found(saved.Row):
    """Sums of one size, in one way.

    Attributes:
        way: One of WAYS.
        nbytes: Of the buffer.
        seconds: Of a sum, on the slowest rank.
        ratio: Over those of plain ranks in the same rounds.
        predicted: Seconds.
        sent: Bytes, by the rank that sends most.
    """

    way: str
    nbytes: int
    seconds: Spread
    ratio: Spread
    predicted: float
    sent: int


Part = saved.Part[Found]
HEAD = ("size", "", "a sum", "predicted", "over plain ranks", "the busiest rank sends")


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}: {part.config.get('algorithm', '')}", ""]
    yield from page.rows(HEAD, map(_line, part.rows))


def _line(row: Found) -> list[str]:
    times = (f"{digits(1e3 * each)} ms" for each in (row.seconds.median, row.predicted))
    ratio = f"{row.ratio.median:.2f} ({row.ratio.low:.2f} to {row.ratio.high:.2f})"
    return [format_bytes(row.nbytes), row.way, *times, ratio, format_bytes(row.sent)]


text = page.by_part("Sums that outlive ranks, and what they cost", EXPLANATION, _section)
KIND = Kind("replicas", "replicas", Part, text)


def _measure(draft: Draft[Part], hosts: tuple[int, ...], rate: int, name: str, **asked: Any) -> None:
    os.environ.update(OMPI_MCA_mpi_ft_enable="1")  # nobody dies here, but such sums want an MPI in which one may
    jobs.everywhere(draft, "hpcdist.bench.replicas.ranks", asked, (), hosts, rate, name)


command = options.verb(
    KIND,
    KIND.name,
    "Sums of groups of replicas, which outlive ranks, beside those of plain ranks.",
    _measure,
    options.numbers("--hosts", "6", "Virtual, with a rank on each: a multiple of the replicas.", least=3),
    options.rate("200mbit"),
    options.sizes("64KiB,1MiB,4MiB"),
    click.option("--replicas", type=click.Choice([3, 5]), default=3, show_default=True, help="Of each group."),
    click.option("--algorithm", default="binary_blocks", show_default=True, help="Of the all-reduce."),
    click.option("--most", type=click.IntRange(3), default=20, show_default=True, help="Rounds of a size."),
    options.seconds(60.0),
    options.NAME,
)
