"""Command definition, result types and report tables of `hpcdist bench backend`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.jobs import run_jobs
from hpcdist.tools.bench.harness.peers import require_gloo
from hpcdist.util.sampling import Spread, digits

OURS, THEIRS, ALONE = "hpcdist", "gloo", "no communication"
CALLS, DECODING, TRAINING, TRAINER, SHARDED = WORKLOADS = "calls", "decoding", "training", "trainer", "sharded"
NEED_MPI = {TRAINER, SHARDED}

EXPLANATION = """\
One job has a process group of each backend, with default settings, and alternates between them. A time is that of the
slowest rank. Figures are medians over rounds, and ratios are paired by round, with the 10th to 90th percentile in
parentheses. An MPI launcher starts the ranks, except in the sections that name torchrun. If there is a CPU for each
virtual host, its rank is pinned to that CPU, and MPI does not yield when idle.

- **Collectives** are `torch.distributed` calls on float32 tensors that no earlier call has seen. The size is that of
  the whole tensor, rounded up to one element per rank. With `async_op`, `wait()` follows the call.
- **Decoding** passes one token through 12 MLP blocks of GPT-2's size (768 x 3072), split by columns and then by rows.
- **Training** is a DistributedDataParallel step of `distilbert/distilgpt2` with fused AdamW, on 64 tokens per rank.
- **`hpcdist train`** is a step of that model in hpcdist's own trainer, in float32 and without clipping, compared with
  DDP on Gloo with fused AdamW and `gradient_as_bucket_view`. Both use the same threads, and neither loads data.
- **`hpcdist train --shard-optimizer`** is compared with FSDP2 on Gloo: `fully_shard` on each block and on the model,
  with fused AdamW and `reshard_after_forward=False`, which saves an all-gather. hpcdist's all-gather continues into the
  next step, so its timed step directly follows an untimed one.
"""


class BackendResult(saved.Row):
    """The times of one operation on both backends.

    Attributes:
        operation: What was timed.
        seconds: Time on the slowest rank, by backend, and for models also without communication.
        ratio: hpcdist's time divided by Gloo's, paired by round.
        agrees: Whether both backends gave the same result, up to rounding.
    """

    operation: str
    seconds: dict[str, Spread]
    ratio: Spread
    agrees: bool

    def problems(self) -> list[str]:
        """Return an error message if the backends' results differ."""
        return [] if self.agrees else [f"{self.operation}: the result differs from Gloo's"]


class BackendSection(saved.ReportPart[BackendResult]):
    """The results for one number of ranks or virtual hosts."""


HEAD = ("operation", ALONE, "Gloo", OURS, "hpcdist time / Gloo time")


def _lines(rows: Sequence[BackendResult]) -> Iterator[list[str]]:
    for row in rows:
        took = [
            f"{digits(1e3 * row.seconds[variant].median)} ms" if variant in row.seconds else ""
            for variant in (ALONE, THEIRS, OURS)
        ]
        yield [row.operation, *took, page.ratio(row.ratio)]


def _section(name: str, part: BackendSection) -> list[str]:
    return [f"## {name}", "", *page.rows(HEAD, _lines(part.rows))]


text = page.by_part(
    "torch.distributed backend vs. Gloo", EXPLANATION, _section, "All results matched Gloo's up to rounding."
)
KIND = ReportKind("backend", "backend", BackendSection, text)


def measure(
    draft: Draft[BackendSection],
    torch: Path,
    ranks: tuple[int, ...],
    hosts: tuple[int, ...],
    rate: int,
    name: str,
    only: tuple[str, ...],
    rounds: int,
) -> None:
    """Run one job per launcher and rank or host count. By default, virtual hosts run only the training."""
    peer = require_gloo(torch)
    module = "hpcdist.tools.bench.backend.ranks"
    asked: dict[str, Any] = {"workloads": only or (CALLS, DECODING, TRAINING), "most": rounds}
    on_hosts = asked | {"workloads": only or [TRAINING]}
    for torchrun in (False, True):
        if not torchrun or not NEED_MPI.issuperset(asked["workloads"]):
            run_jobs(draft, module, asked, ranks, peer=peer, torchrun=torchrun)
            run_jobs(draft, module, on_hosts, (), hosts, rate, name, peer=peer, torchrun=torchrun, pinned=True)


command = options.subcommand(
    KIND,
    "backend",
    "Compare the torch.distributed backend with Gloo: collectives, tensor-parallel decoding and a DDP step.",
    measure,
    options.TORCH,
    options.local_ranks("2"),
    options.numbers(
        "--hosts", "4", "Comma-separated virtual host counts, one rank per host. 0 uses no virtual hosts.", none=True
    ),
    options.rate("1gbit"),
    options.rounds(15, "Number of timing rounds."),
    click.option(
        "--only",
        type=click.Choice(WORKLOADS),
        multiple=True,
        help="Run only this workload. Repeatable. Default: all but trainer and sharded.",
    ),
    options.NAME,
)
