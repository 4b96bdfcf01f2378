"""The `hpcdist bench all` and `hpcdist bench table` subcommands."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from hpcdist.bench import kernels
from hpcdist.bench.allreduce import addresses, algorithms, half_precision, network, node, patterns, peer_report
from hpcdist.bench.allreduce.record import AllreducePart
from hpcdist.bench.asynchrony import report as asynchrony
from hpcdist.bench.backend import report as backend
from hpcdist.bench.checkpoints import report as checkpoints
from hpcdist.bench.compression import report as compression
from hpcdist.bench.controller import report as controller
from hpcdist.bench.crash import report as crash
from hpcdist.bench.ddp import report as ddp
from hpcdist.bench.experts import report as experts
from hpcdist.bench.faults import report as faults
from hpcdist.bench.gpu import report as gpu
from hpcdist.bench.gradients import report as gradients
from hpcdist.bench.harness.draft import Draft, ReportKind, open_draft
from hpcdist.bench.mesh import report as mesh
from hpcdist.bench.networks import report as networks
from hpcdist.bench.overhead import report as overhead
from hpcdist.bench.overlap import report as overlap
from hpcdist.bench.pipelines import report as pipelines
from hpcdist.bench.replicas import report as replicas
from hpcdist.bench.reproducible import report as reproducible
from hpcdist.bench.simulator import accuracy
from hpcdist.bench.simulator import report as simulator
from hpcdist.bench.training import report as training

PARTS = (patterns, node, algorithms, half_precision, addresses, network)
COMMON_OPTIONS = {"out", "json", "environments", "torch", "peers"}


def measure(draft: Draft[AllreducePart], asked: peer_report.PeerSelection, seconds: float | None) -> None:
    """Run each all-reduce benchmark with its default options, and add the results to the report `draft`.

    If `seconds` is given, the default time budgets are scaled to total that many seconds.
    """
    defaults = [part.command.make_context(part.PART, []).params for part in PARTS]
    points = len(defaults[-1]["rates"]) * len(defaults[-1]["ranks"])
    whole = sum(part.SECONDS for part in PARTS) + (points - 1) * network.SECONDS
    for part, params in zip(PARTS, defaults, strict=True):
        given: dict[str, Any] = {name: value for name, value in params.items() if name not in COMMON_OPTIONS}
        given["seconds"] *= 1.0 if seconds is None else seconds / whole
        part.measure(draft.asked(given), asked, **given)


all_ = peer_report.peer_subcommand(
    "all",
    "Run six all-reduce benchmarks with their default options: calls, node, algorithms, halves, addresses and network.",
    measure,
    click.option(
        "--seconds",
        type=click.FloatRange(min=0, max=10 * 86400),
        help="Approximate total time budget in seconds, excluding tuning sweeps and job start-up. It is divided among "
        "the benchmarks in proportion to their default budgets.",
    ),
)

OTHERS = (
    overlap,
    reproducible,
    gradients,
    compression,
    overhead,
    checkpoints,
    gpu,
    kernels,
    crash,
    training,
    asynchrony,
    ddp,
    backend,
    pipelines,
    experts,
    mesh,
    controller,
    faults,
    networks,
    replicas,
    simulator,
    accuracy,
)
KINDS: tuple[ReportKind, ...] = (peer_report.KIND, *(other.KIND for other in OTHERS))


@click.command()
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default="results/bench",
    help="Directory that holds the JSON results. The Markdown and the figures are written there too.",
)
def table(out: Path) -> None:
    """Regenerate the Markdown and the figures of every report in a directory from its stored JSON results."""
    stored = [kind for kind in KINDS if (out / f"{kind.name}.json").exists()]
    if not stored:
        names = ", ".join(f"{kind.name}.json" for kind in KINDS)
        raise click.ClickException(f"no benchmark results in {out} (looked for {names}); run a benchmark first")
    for kind in stored:
        open_draft(kind, out).draw()
