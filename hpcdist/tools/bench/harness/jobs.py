"""Run a benchmark's function on the ranks of a job, and pass the rows that it yields to the report."""

from __future__ import annotations

import json
import os
import pickle
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from time import sleep
from typing import Any

import click

from hpcdist.tools.bench.harness.launch import LocalMachine, cluster, place_of
from hpcdist.tools.bench.harness.peers import Peer
from hpcdist.tools.bench.harness.processes import (
    POLL_SECONDS,
    Process,
    ProcessError,
    output_tail,
    temporary_folder,
    terminate,
)
from hpcdist.tools.bench.harness.report import ABOUT, Report, Row
from hpcdist.tools.cluster import plan
from hpcdist.util.launcher_variables import started
from hpcdist.util.parameters import reported
from hpcdist.util.sizes import plural

# A module's function of the communicator, or a `partial` of one. All ranks run it, and rank 0's rows count.
Measure = Callable[[Any], Iterable[Row]]
Launch = Callable[[Peer, int, Sequence[str]], list[Process]]  # such as `Place.ranks`

THIS_PYTHON = Peer("this environment", Path(sys.executable), "")


def measure_on(
    report: Report,
    measure: Measure,
    ranks: Iterable[int],
    hosts: Iterable[int] = (),
    rate: int = 0,
    peer: Peer = THIS_PYTHON,
    before_mpi: Callable[[], object] | None = None,
    **network: Any,
) -> None:
    """Add a section for each number of local `ranks` and of virtual `hosts`, whose links have `rate` bit/s.

    The jobs run in the environment `peer`. Under `srun` or `mpirun`, measure on the ranks that they have started
    instead, and exit. Those and local ranks call `before_mpi` before they initialize MPI.
    """
    launcher = started(os.environ)
    if launcher and launcher.processes > 1:
        if before_mpi:
            before_mpi()
        _measure_on_world(report, measure, f"{launcher.processes} ranks of {launcher.launcher}")
        return
    for count in filter(None, ranks):
        report.add(plural(count, "rank"), rows_of(measure, count, peer=peer, before_mpi=before_mpi))
    for count in filter(None, hosts):
        links = reported(ValueError)(plan.network)(count, rate, **network)
        report.add(f"{count} hosts, {place_of(links)}", rows_on_hosts(measure, links, peer))


def _measure_on_world(report: Report, measure: Measure, name: str) -> None:
    from hpcdist.mpi.world import run_on_world

    def work(comm: Any) -> int:
        if comm.rank == 0:
            report.add(name, _described(measure, comm))
            click.echo(f"wrote {report.page}", err=True)
        else:
            for _ in _described(measure, comm):
                pass
        return int(comm.rank == 0 and report.has_failed)

    run_on_world(work)


def rows_on_hosts(measure: Measure, links: plan.Network, peer: Peer = THIS_PYTHON) -> Iterator[Row]:
    """Yield the rows of a job with one rank on each host of a temporary virtual cluster."""
    with cluster(f"bench{os.getpid()}", links) as place:
        yield from rows_of(measure, len(links.hosts), place.ranks, peer)


def rows_of(
    measure: Measure,
    ranks: int,
    launch: Launch | None = None,
    peer: Peer = THIS_PYTHON,
    has_mpi: bool = True,
    before_mpi: Callable[[], object] | None = None,
) -> Iterator[Row]:
    """Start a job in the environment `peer`, by default on this machine, and yield each row as soon as it is measured.

    Without `has_mpi`, `measure` gets None for the communicator, and the variable RANK numbers the ranks.

    Raises:
        ProcessError: If a rank fails.
    """
    with temporary_folder() as folder, ExitStack() as stack:
        (folder / "task").write_bytes(pickle.dumps((measure, has_mpi, before_mpi)))
        rows = stack.enter_context((folder / "rows").open("a+"))
        log = stack.enter_context((folder / "log").open("w"))
        processes = [
            each.start(log, is_tied=True)
            for each in (launch or LocalMachine().ranks)(peer, ranks, ["-m", __name__, str(folder)])
        ]
        stack.callback(terminate, processes)
        unread = ""
        codes: list[int | None] = [None]
        while None in codes and not any(codes):
            sleep(POLL_SECONDS)
            codes = [process.poll() for process in processes]
            *lines, unread = (unread + rows.read()).split("\n")
            yield from map(json.loads, lines)
        if any(codes):
            output = output_tail((folder / "log").read_text(errors="replace"))
            raise ProcessError(f"the job exited with {next(filter(None, codes))}: {output}")


def _described(measure: Measure, comm: Any) -> Iterator[Row]:
    """Yield a description of the machine, and then the rows. Collective."""
    from hpcdist.mpi import machine
    from hpcdist.mpi.world import topology_of

    facts = machine.describe(comm, topology_of(comm))
    packages = [f"{name} {version}" for name, version in facts["versions"].items() if name != "hpcdist"]
    for text in (f"{facts['cores_per_host']} cores of {facts['cpu']}", facts["mpi"], *packages):
        yield {ABOUT: text}
    yield from measure(comm)


def _run_rank(folder: Path) -> None:
    measure, has_mpi, before_mpi = pickle.loads((folder / "task").read_bytes())
    if before_mpi:
        before_mpi()

    def write(rows: Iterable[Row], rank: int) -> int:
        with open(os.devnull if rank else folder / "rows", "a") as file:
            for row in rows:
                print(json.dumps(row, default=lambda number: number.item()), file=file, flush=True)
        return 0

    if has_mpi:
        from hpcdist.mpi.world import run_on_world

        run_on_world(lambda comm: write(_described(measure, comm), comm.rank))
    write(measure(None), int(os.environ["RANK"]))


if __name__ == "__main__":
    _run_rank(Path(sys.argv[1]))
