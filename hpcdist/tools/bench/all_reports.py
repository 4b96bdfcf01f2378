"""The `hpcdist bench all` and `hpcdist bench table` subcommands."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any

import click

from hpcdist.tools.bench.allreduce import addresses, algorithms, half_precision, network, node, patterns, peer_report
from hpcdist.tools.bench.allreduce.record import AllreducePart
from hpcdist.tools.bench.command import SUBCOMMANDS
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft, ReportKind, open_draft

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
    options.real(
        "--seconds",
        None,
        "Approximate total time budget in seconds, excluding tuning sweeps and job start-up. It is divided among "
        "the benchmarks in proportion to their default budgets.",
        least=0,
        most=10 * 86400,
    ),
)

_MODULES = (target.partition(":")[0] for target, _ in SUBCOMMANDS.values())
OTHERS = [import_module(name) for name in _MODULES if name != __name__ and ".allreduce." not in name]
KINDS: tuple[ReportKind, ...] = (peer_report.KIND, *(other.KIND for other in OTHERS))


@click.command()
@options.path(
    "--out",
    "results/bench",
    "Directory that holds the JSON results. The Markdown and the figures are written there too.",
    file_okay=False,
)
def table(out: Path) -> None:
    """Regenerate the Markdown and the figures of every report in a directory from its stored JSON results."""
    stored = [kind for kind in KINDS if (out / f"{kind.name}.json").exists()]
    if not stored:
        names = ", ".join(f"{kind.name}.json" for kind in KINDS)
        raise click.ClickException(f"no benchmark results in {out} (looked for {names}); run a benchmark first")
    for kind in stored:
        open_draft(kind, out).draw()
