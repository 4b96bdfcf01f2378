"""Run benchmark modules as MPI jobs and add their results to a report, even if a job fails or is interrupted."""

from __future__ import annotations

import math
import os
import runpy
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

import click

from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.launch import Hosts, LocalMachine, Place, place_of, under_torchrun
from hpcdist.tools.bench.harness.peers import Peer, require_gloo
from hpcdist.tools.bench.harness.processes import call, temporary_folder
from hpcdist.tools.bench.harness.saved import ReportPart, builtins
from hpcdist.tools.cluster import plan
from hpcdist.util import typed_json
from hpcdist.util.launcher_variables import started
from hpcdist.util.parameters import reported

CURRENT_ENVIRONMENT = Peer("this environment", Path(sys.executable), "")


def run_jobs(
    draft: Draft,
    module: str,
    asked: Mapping[str, Any],
    ranks: Iterable[int],
    hosts: Iterable[int] = (),
    rate: int = 0,
    name: str = "",
    scratch: Path | None = None,
    peer: Peer = CURRENT_ENVIRONMENT,
    torchrun: bool = False,
    pinned: bool = False,
    **network: Any,
) -> None:
    """Run a benchmark module as MPI jobs: once per rank count on this machine, and once per virtual host count.

    The results of each job become one part (a named section) of the report.

    If this process is already one of several ranks under `srun` or `mpirun`, run a single job on those ranks instead.

    Args:
        draft: Report that receives the results.
        module: Name of the module that each rank runs; see `rank_results.main`.
        asked: Options passed to the module.
        ranks: Rank counts to run on this machine. Zeros are skipped.
        hosts: Virtual host counts to run on, with one rank per host. Zeros are skipped.
        rate: Link rate of the virtual hosts in bit/s.
        name: Name of the virtual cluster.
        scratch: Directory for the jobs' files. Default: the system's temporary directory.
        peer: Environment whose Python interpreter runs the ranks that this function launches.
        torchrun: Whether torchrun starts the ranks, and not an MPI launcher.
        pinned: Whether each rank on a virtual host gets its own CPU, if there are enough.
        network: Further keyword arguments for `plan.network`.
    """
    launcher = started(os.environ)
    if launcher and launcher.processes > 1:
        if not torchrun:
            part = draft.start(f"{launcher.processes} ranks of {launcher.launcher}")
            _job(draft, part, module, asked, scratch, partial(_run_in_process, module))
        return

    def launch(part: ReportPart, count: int, place: Place) -> None:
        if isinstance(place, Hosts):
            place.pins_ranks = pinned
        _job(draft, part, module, asked, scratch, partial(_launch_ranks, place, peer, count, torchrun, module))

    suffix = ", torchrun" * torchrun
    for count in filter(None, ranks):
        launch(draft.start(f"{count} rank{'s' if count > 1 else ''}{suffix}"), count, LocalMachine())
    for count in filter(None, hosts):
        laid_out = reported(ValueError)(plan.network)(count, rate, **network)
        part = draft.start(f"{count} hosts, {place_of(laid_out)}{suffix}")
        draft.on_hosts(part, laid_out, name, partial(launch, part, count))


def run_jobs_with_torch(
    module: str,
    draft: Draft,
    torch: Path | None,
    ranks: tuple[int, ...],
    hosts: tuple[int, ...],
    rate: int,
    name: str,
    **asked: Any,
) -> None:
    """Run `module` once per count in `ranks` and in `hosts`, with the PyTorch interpreter `torch` if one is given."""
    peer = require_gloo(torch) if torch else CURRENT_ENVIRONMENT
    run_jobs(draft, module, asked, ranks, hosts, rate, name, peer=peer)


def job_subcommand(kind: ReportKind, module: str, description: str, *given: Callable) -> click.Command:
    """Build an `hpcdist bench` subcommand that runs `module` as an MPI job for each requested rank or host count.

    `kind` is the type of report to write, `description` the help text, and `given` the subcommand's own click options.
    """

    def measure(
        draft: Draft,
        ranks: tuple[int, ...],
        hosts: tuple[int, ...] = (),
        rate: int = 0,
        name: str = "",
        scratch: Path | None = None,
        **asked: Any,
    ) -> None:
        run_jobs(draft, module, asked, ranks, hosts, rate, name, scratch)

    return options.subcommand(kind, kind.name, description, measure, *given)


def _job(
    draft: Draft,
    part: ReportPart,
    module: str,
    asked: Mapping[str, Any],
    scratch: Path | None,
    run: Callable[[Path], str],
) -> None:
    began = monotonic()
    with temporary_folder(scratch) as folder:
        task, out = folder / "task.json", folder / "found.json"
        given = {**asked, "out": out} | ({"scratch": folder} if scratch else {})
        task.write_text(typed_json.text(builtins(given)))
        try:
            why = run(task)
        finally:
            if out.exists():
                part.take(typed_json.decode(out.read_bytes(), draft.kind.part, module))
            part.seconds = monotonic() - began
    if why:
        draft.miss(part, why)
    draft.failed |= not part.rows
    draft.write()


def _launch_ranks(place: Place, peer: Peer, count: int, torchrun: bool, module: str, task: Path) -> str:
    """Launch `count` ranks of `module`; return an error message, or "" on success."""
    click.echo(f"{module}: {count} ranks, {place.name} ...", err=True)
    launch = partial(under_torchrun, place) if torchrun else place.ranks
    return call(launch(peer, count, ["-m", module, str(task)]), math.inf)


def _run_in_process(module: str, task: Path) -> str:
    """Run `module` in this process, as one rank of an already launched job. Only rank 0 returns."""
    before, sys.argv = sys.argv, [module, str(task)]
    try:
        runpy.run_module(module, run_name="__main__")
    except SystemExit as ended:
        from mpi4py import MPI  # already initialized by the module

        if MPI.COMM_WORLD.rank or ended.code:
            raise
    finally:
        sys.argv = before
    return ""
