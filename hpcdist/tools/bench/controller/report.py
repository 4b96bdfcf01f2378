"""The `hpcdist bench controller` command, which selects and launches the controller benchmarks."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from hpcdist.tools.bench.controller import service
from hpcdist.tools.bench.controller.tables import CALLS, CHAIN, FUSED, RATES, ControllerResult, Part, text
from hpcdist.tools.bench.harness import jobs, options
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.processes import Process, ProcessError, temporary_folder
from hpcdist.util.sampling import Spread

KIND = ReportKind("controller", "controller", Part, text)
PARTS = ("calls", "overhead", "service", "pipelines", "islands", "kills", "scale")
PEERS = ("Ray", "Dask", "Monarch")
FAST, SLOW = 10**9, 10**8  # bit/s of a host's link and of the link between islands


def _measure(
    draft: Draft[Part],
    only: tuple[str, ...],
    hosts: tuple[int, ...],
    environments: Path,
    seconds: float,
    rounds: int,
    kills: int,
    name: str,
) -> None:
    asked, steps = {"seconds": seconds, "rounds": rounds}, f"{__package__}.steps"
    if "calls" in only:
        for count in hosts:
            jobs.run_jobs(draft, f"{__package__}.ranks", asked, [count + 1])
            if draft.part is not None:
                draft.part.rows.append(service.call_rate(count, seconds, rounds))
            _peers(draft, environments, count, seconds, rounds)
    elif "overhead" in only:
        jobs.run_jobs(draft, f"{__package__}.ranks", {**asked, "only_overhead": True}, [count + 1 for count in hosts])
    if "service" in only:
        part = draft.start_here("service")
        for rows in (service.transformer(seconds, 8 * rounds), service.shares(), *map(service.traffic, (2, 16))):
            part.rows += rows
            draft.write()
    if "pipelines" in only:
        jobs.run_jobs(draft, steps, {**asked, "what": "pipelines"}, [17])
    for racks, rate in ((1, None), (2, SLOW)) if "islands" in only else ():
        jobs.run_jobs(draft, steps, {**asked, "what": "islands"}, (), [9], FAST, name, racks=racks, rack_rate=rate)
    if "kills" in only:
        from hpcdist.tools.bench.controller.kills import kill_islands  # imported late because it loads MPI

        kill_islands(draft.start_here("islands that are killed"), kills)
    if "scale" in only:
        from hpcdist.tools.bench.controller.scale import many_hosts  # imported late because it loads MPI

        draft.start_here("many hosts").rows += many_hosts(rounds)


def _peers(draft: Draft[Part], environments: Path, *asked: float) -> None:
    """Measure the dispatch rates of Ray, Dask and Monarch, and add them to the report being written (`draft`).

    Each framework runs in its own virtual environment, a subdirectory of `environments`.
    """
    part = draft.part
    assert part is not None
    for peer in PEERS:
        try:
            part.rows += _by(peer, environments / peer.lower() / "bin" / "python", *asked)
        except FileNotFoundError:
            part.miss(f"{peer} is not installed in {environments}; run `make bench-controller` to install it")
        except ProcessError as error:
            draft.miss(part, f"{peer}: {error}")
        draft.write()


def _by(peer: str, python: Path, *asked: float) -> Iterator[ControllerResult]:
    program = Path(__file__).parents[1] / "standalone" / "clients.py"
    with temporary_folder() as folder:
        command = [*map(str, (python.absolute(), program, peer.lower(), *asked))]
        output = Process(command, folder=folder).output(seconds=600)
    for what, *rates in zip((CALLS, CHAIN, FUSED), *json.loads(output.splitlines()[-1]), strict=True):
        yield ControllerResult(RATES, what, peer, Spread.of(rates))


command = options.subcommand(
    KIND,
    KIND.name,
    "Measure the single-controller runtime: dispatch rates, the service, pipelines, failing islands and scaling.",
    _measure,
    options.only(PARTS, "Comma-separated benchmarks to run. calls includes overhead, the comparison with plain MPI."),
    options.numbers(
        "--hosts",
        "2,4,8",
        "Comma-separated host counts for the dispatch-rate benchmark (calls). N hosts need N + 1 ranks.",
        least=1,
    ),
    options.path(
        "--environments",
        ".venv-bench",
        "Directory that contains the virtual environments ray, dask and monarch.",
        file_okay=False,
    ),
    options.seconds(
        1.0, "Approximate seconds per timing sample. A step of the pipeline benchmark is six times as long."
    ),
    options.rounds(5, "Number of rounds; each round times every compared variant once."),
    options.integer(
        "--kills",
        100,
        "Number of islands (MPI jobs attached to the controller) to kill in the failover benchmark (kills).",
    ),
    options.NAME,
)
