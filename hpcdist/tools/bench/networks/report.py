"""Command definition, result types and report table of `hpcdist bench networks`."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import Any

import click

from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.cluster import plan, state
from hpcdist.tools.cluster.command import RATE
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import format_bytes

ALONE, APART, TOGETHER = KINDS = ("nothing else travels", "two networks", "one network")
LABELS = {ALONE: "no storage traffic"}  # display labels of the case names that are stored in the JSON report

EXPLANATION = """\
A step consists of simulated computation (a sleep, because a GPU would also leave the CPU cores free) and a ring
all-reduce of the gradients. Meanwhile, each host prefetches the samples of its next step, rank 0 appends a line to a
log, and a checkpoint is written periodically. All these files are in a directory that the hosts mount from a server.

With **one network**, this storage traffic shares the links of the all-reduce. With **two networks**, samples and logs
use the second network, and checkpoint writes are rate-limited. The cases alternate in blocks of steps. **p95 increase**
is relative to the case without storage traffic.
"""


class NetworkResult(saved.Row):
    """Training step times without storage traffic, or with it on the all-reduce network or on a separate one.

    Attributes:
        kind: Network configuration, one of `KINDS`.
        steps: Number of timed steps.
        seconds: Step time on the slowest rank.
        late: 95th percentile of the step time, in seconds.
        sent: Bytes sent per step by the host of rank 0, by network interface.
        received: Bytes received per step by that host, by network interface.
    """

    kind: str
    steps: int
    seconds: Spread
    late: float
    sent: dict[str, int]
    received: dict[str, int]


Part = saved.ReportPart[NetworkResult]
HEAD = (
    "case",
    "steps",
    "median step time",
    "p95 step time",
    "p95 increase",
    "sent, received per step by one host",
)


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}", ""]
    yield from page.rows(HEAD, _lines(part))


def _lines(part: Part) -> Iterator[list[str]]:
    alone = next(row for row in part.rows if row.kind == ALONE)
    for row in part.rows:
        traffic = (f"{name} {format_bytes(row.sent[name])}, {format_bytes(row.received[name])}" for name in row.sent)
        times = (f"{digits(1e3 * each)} ms" for each in (row.seconds.median, row.late))
        increase = f"{row.late / alone.late - 1:.1%}"
        yield [LABELS.get(row.kind, row.kind), str(row.steps), *times, increase, "; ".join(traffic)]


text = page.by_part("Storage traffic on a shared or a separate network", EXPLANATION, _section)
KIND = ReportKind("networks", "networks", Part, text)


def _measure(draft: Draft[Part], hosts: tuple[int, ...], rate: int, front_rate: int, name: str, **asked: Any) -> None:
    with tempfile.TemporaryDirectory(prefix="hpcdist-bench-") as folder:
        points = {network: state.folder(name) / network for network in ("back", plan.FRONT)}
        more: dict[str, Any] = {"front_rate": front_rate, "folder": folder}
        jobs.run_jobs(draft, "hpcdist.tools.bench.networks.ranks", {**asked, **points}, (), hosts, rate, name, **more)


command = options.subcommand(
    KIND,
    KIND.name,
    "Measure training step time when data, log and checkpoint traffic uses the same or a separate network.",
    _measure,
    options.numbers("--hosts", "4", "Comma-separated virtual host counts, with one rank per host."),
    options.rate("200mbit"),
    click.option(
        "--front-rate",
        type=RATE,
        default="200mbit",
        help="Link rate of the second network, which carries data and log traffic but no MPI messages.",
    ),
    options.size("--nbytes", "1MiB", "Size in bytes of the gradient that is all-reduced in each step."),
    options.size("--batch-bytes", "768KiB", "Bytes of training data that each rank reads per step."),
    options.integer("--steps", 500, "Number of training steps to time per network configuration.", least=20),
    options.NAME,
)
