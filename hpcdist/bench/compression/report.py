"""`hpcdist bench compression`: its options and its table."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

import click

from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.cluster.plan import format_rate
from hpcdist.gradients.break_even import Cost
from hpcdist.mpi.launcher import started
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import BYTES, format_bytes

DENSE = "none"
FAST = 40 * 10**9  # bit/s of virtual links that hold nothing up; hosts set the rate at which they send themselves
KERNELS = 0.1  # time of a step's computation, over that of its messages as they are

EXPLANATION = f"""\
Gradients of float32 are added up by a ring, in buckets of 1 MiB of messages. Payload is what a rank's messages hold in
a step, the wire what its interface sends, headers and acknowledgements included. All rates take turns in each round.
"Foreseen" is what the model of `hpcdist compression` makes of the times without a limit, over what the messages took.
A step computes for {KERNELS:g} of the time that plain messages take, asleep, as a GPU would leave the cores alone.
Medians over rounds; for steps also the range of the middle 80 %.
"""

EVEN = """\
A codec pays below the rate of links on which its messages take as long as plain ones; that rate lies between two that
were measured, and is read off the line between them.
"""


class Found(saved.Row):
    """Steps with a codec.

    Attributes:
        codec: Its name; DENSE for none.
        rate: Of links [bit/s]; 0 without a limit.
        buckets: How many.
        payload: Bytes of a rank's messages in a step.
        wire: Bytes that its host sends in a step.
        messages: Seconds of the messages alone, on the slowest rank.
        step: Seconds of a step on the slowest rank.
        faster: Time of a step without a codec over this, by round.
        wrong: Ranks whose sums are not those of rank 0.
        own: Cores for each rank, at most 1.
    """

    codec: str
    rate: int
    buckets: int
    payload: int
    wire: int
    messages: Spread
    step: Spread
    faster: Spread
    wrong: int
    own: float

    def problems(self) -> list[str]:
        """Ranks that differ."""
        return [f"{self.codec}: {self.wrong} ranks have other sums than rank 0"] if self.wrong else []


Part = saved.Part[Found]

HEAD = ("codec", "payload", "wire", "messages alone", "foreseen", "a step", "plain step over it")
EVEN_HEAD = ("codec", "pays below", "foreseen", "over it")


def _section(name: str, part: Part) -> Iterator[str]:
    rates = sorted({row.rate for row in part.rows})
    free, *limited = ([row for row in part.rows if row.rate == rate] for rate in rates)
    costs = {row.codec: Cost(row.payload, row.messages.median, row.buckets, row.own) for row in free}
    hosts = name.partition(",")[0]
    for rows in (*limited, free):
        yield from [f"## {hosts}, {format_rate(rows[0].rate) if rows[0].rate else 'without a limit'}", ""]
        yield from page.rows(HEAD, _lines(rows, costs))
    if limited:
        yield from [f"## {hosts}, links on which codecs pay", "", EVEN, *page.rows(EVEN_HEAD, _even(limited, costs))]


text = page.by_part("Gradients in fewer bytes", EXPLANATION, _section, "All ranks had the same sums.")


def _lines(rows: Sequence[Found], costs: Mapping[str, Cost]) -> Iterator[list[str]]:
    plain = next(row for row in rows if row.codec == DENSE)
    for row in rows:
        pairs = (row.payload, plain.payload), (row.wire, plain.wire)
        sizes = (f"{format_bytes(each)} (1/{of / max(1, each):.3g})" for each, of in pairs)
        foreseen = f"{costs[row.codec].took(row.rate) / row.messages.median:.2f}" if row.rate else ""
        faster = f"{row.faster.median:.2f} ({row.faster.low:.2f} to {row.faster.high:.2f})"
        messages, step = (f"{digits(1e3 * each.median)} ms" for each in (row.messages, row.step))
        yield [row.codec, *sizes, messages, foreseen, step, faster]


def _even(by_rate: Sequence[Sequence[Found]], costs: Mapping[str, Cost]) -> Iterator[list[str]]:
    rates = [rows[0].rate for rows in by_rate]
    times = [{row.codec: row.messages.median for row in rows} for rows in by_rate]
    for codec in [each for each in times[0] if each != DENSE]:
        gains = [math.log(each[DENSE] / each[codec]) for each in times]
        foreseen = costs[codec].even(costs[DENSE])
        pays, ratio = f"over {_rate(rates[-1])}" if gains[-1] > 0 else f"under {_rate(rates[0])}", ""
        for slow, fast in pairwise(zip(rates, gains, strict=True)):
            if slow[1] > 0 >= fast[1]:
                rate = slow[0] * (fast[0] / slow[0]) ** (slow[1] / (slow[1] - fast[1]))
                pays, ratio = _rate(rate), f"{foreseen / rate:.2f}"
        yield [codec, pays, "any" if math.isinf(foreseen) else _rate(foreseen), ratio]


def _rate(bits: float) -> str:
    return format_rate(int(float(f"{bits:.3g}")))


KIND = Kind("compression", "compression", Part, text)


def _measure(draft: Draft, hosts: tuple[int, ...], rates: tuple[int, ...], name: str, **asked: Any) -> None:
    asked["rates"] = () if started(os.environ) else rates  # the links of real hosts are left as they are
    jobs.everywhere(draft, "hpcdist.bench.compression.ranks", asked, (), hosts, FAST, name)


command = options.verb(
    KIND,
    KIND.name,
    "Training steps on slow links with each codec, beside gradients as they are.",
    _measure,
    click.option("--nbytes", type=BYTES, default="8MiB", show_default=True, help="Of the gradient, in 8 matrices."),
    options.numbers("--hosts", "8", "Numbers of virtual hosts, with a rank on each."),
    options.rates("50mbit,200mbit,750mbit,1gbit,1500mbit"),
    options.rounds(25, "At most, of each codec."),
    options.seconds(240, "Seconds, about so many for each number of hosts."),
    options.NAME,
)
