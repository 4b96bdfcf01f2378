"""Command, result rows and tables of `hpcdist bench compression`."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

from hpcdist.sgd.reduction.break_even import Cost
from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.cluster.plan import format_rate
from hpcdist.util.launcher_variables import started
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import format_bytes

DENSE = "none"
FAST = 40 * 10**9  # bit/s of an effectively unlimited virtual link; the hosts then throttle themselves
KERNELS = 0.1  # compute time of a step, relative to its uncompressed communication time

EXPLANATION = f"""\
This benchmark all-reduces float32 gradients with each codec, using a ring and buckets of 1 MiB of message data. Every
round covers all link rates. Figures are medians over rounds.

- **Payload** is the message data that a rank sends per step. **On the wire** is the traffic of its network interface,
  including headers and acknowledgements. The fraction of the uncompressed size is in parentheses.
- **Communication time** is the time of a step without computation.
- **Predicted / measured** compares that time with the cost model of `hpcdist compression`, which is calibrated on the
  times without a rate limit.
- **Step time** includes computation that lasts {KERNELS:g} times the uncompressed communication time. The computation
  is a sleep, because a GPU would also leave the CPU cores free.
- **Speedup** is the uncompressed step time divided by the codec's, with the 10th to 90th percentile in parentheses.
"""

EVEN = """\
The break-even rate is the link rate at which a codec's communication takes as long as uncompressed communication. The
codec is faster on slower links. The measured value is interpolated between the two nearest measured rates.
"""


class CompressionResult(saved.Row):
    """Step timings of one codec at one link rate.

    Attributes:
        codec: Codec name, or `DENSE` for no compression.
        rate: Link rate in bit/s; 0 means unlimited.
        buckets: Number of gradient buckets.
        payload: Message bytes that a rank sends per step.
        wire: Bytes that the host's network interface sends per step.
        messages: Seconds of communication alone, on the slowest rank.
        step: Seconds per step including computation, on the slowest rank.
        faster: Speedup over an uncompressed step, paired by round.
        wrong: Number of ranks whose result differs from that of rank 0.
        own: CPU cores per rank, capped at 1.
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
        """Return an error message if the ranks disagreed on the result."""
        return [f"{self.codec}: the results of {self.wrong} ranks differ from rank 0"] if self.wrong else []


Part = saved.ReportPart[CompressionResult]

HEAD = ("codec", "payload", "on the wire", "communication time", "predicted / measured", "step time", "speedup")
EVEN_HEAD = ("codec", "measured break-even rate", "predicted break-even rate", "predicted / measured")


def _section(name: str, part: Part) -> Iterator[str]:
    rates = sorted({row.rate for row in part.rows})
    free, *limited = ([row for row in part.rows if row.rate == rate] for rate in rates)
    costs = {row.codec: Cost(row.payload, row.messages.median, row.buckets, row.own) for row in free}
    hosts = name.partition(",")[0]
    for rows in (*limited, free):
        yield from [f"## {hosts}, {format_rate(rows[0].rate) if rows[0].rate else 'no rate limit'}", ""]
        yield from page.rows(HEAD, _lines(rows, costs))
    if limited:
        yield from [f"## {hosts}, break-even link rates", "", EVEN, *page.rows(EVEN_HEAD, _even(limited, costs))]


text = page.by_part("Gradient compression on slow links", EXPLANATION, _section, "All ranks had identical results.")


def _lines(rows: Sequence[CompressionResult], costs: Mapping[str, Cost]) -> Iterator[list[str]]:
    plain = next(row for row in rows if row.codec == DENSE)
    for row in rows:
        pairs = (row.payload, plain.payload), (row.wire, plain.wire)
        sizes = (f"{format_bytes(each)} (1/{of / max(1, each):.3g})" for each, of in pairs)
        predicted = f"{costs[row.codec].took(row.rate) / row.messages.median:.2f}" if row.rate else ""
        messages, step = (f"{digits(1e3 * each.median)} ms" for each in (row.messages, row.step))
        yield [row.codec, *sizes, messages, predicted, step, page.ratio(row.faster)]


def _even(by_rate: Sequence[Sequence[CompressionResult]], costs: Mapping[str, Cost]) -> Iterator[list[str]]:
    rates = [rows[0].rate for rows in by_rate]
    times = [{row.codec: row.messages.median for row in rows} for rows in by_rate]
    for codec in [each for each in times[0] if each != DENSE]:
        gains = [math.log(each[DENSE] / each[codec]) for each in times]
        predicted = costs[codec].even(costs[DENSE])
        pays, ratio = f"over {_rate(rates[-1])}" if gains[-1] > 0 else f"under {_rate(rates[0])}", ""
        for slow, fast in pairwise(zip(rates, gains, strict=True)):
            if slow[1] > 0 >= fast[1]:
                rate = slow[0] * (fast[0] / slow[0]) ** (slow[1] / (slow[1] - fast[1]))
                pays, ratio = _rate(rate), f"{predicted / rate:.2f}"
        yield [codec, pays, "any" if math.isinf(predicted) else _rate(predicted), ratio]


def _rate(bits: float) -> str:
    return format_rate(int(float(f"{bits:.3g}")))


KIND = ReportKind("compression", "compression", Part, text)


def _measure(draft: Draft, hosts: tuple[int, ...], rates: tuple[int, ...], name: str, **asked: Any) -> None:
    asked["rates"] = () if started(os.environ) else rates  # never throttle the links of real hosts
    jobs.run_jobs(draft, "hpcdist.tools.bench.compression.ranks", asked, (), hosts, FAST, name)


command = options.subcommand(
    KIND,
    KIND.name,
    "Compare training steps with each gradient codec against uncompressed steps on slow links.",
    _measure,
    options.size(
        "--nbytes", "8MiB", "Total size of the synthetic gradients, e.g. 8MiB. They are split into 8 matrices."
    ),
    options.numbers("--hosts", "8", "Comma-separated virtual host counts, with one rank per host."),
    options.rates("50mbit,200mbit,750mbit,1gbit,1500mbit"),
    options.rounds(25, "Maximum number of measurement rounds. A round times every codec at every link rate."),
    options.seconds(240, "Approximate time budget per host count, in seconds."),
    options.NAME,
)
