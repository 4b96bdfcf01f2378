"""`hpcdist bench algorithms`: each all-reduce algorithm compared with `MPI_Allreduce`, locally or on virtual hosts.

On virtual hosts, the benchmark also measures raw TCP as a baseline, and the "auto" algorithm. The first job on each
virtual cluster fits a cost model, whose predictions are recorded with the measured times.
"""

from __future__ import annotations

from collections.abc import Sequence

import click

from hpcdist.algorithms import SHARED, check
from hpcdist.tools.bench.allreduce import peer_report
from hpcdist.tools.bench.allreduce.network import CALLS, CASE_SECONDS, LEAST_ROUNDS
from hpcdist.tools.bench.allreduce.node import here
from hpcdist.tools.bench.allreduce.peer_report import PeerSelection
from hpcdist.tools.bench.allreduce.record import ALGORITHMS, AllreducePart, part_of
from hpcdist.tools.bench.allreduce.rounds import RANKS_HELP, Rounds, RoundSettings
from hpcdist.tools.bench.allreduce.task import AUTO, LIBRARY, NAMES, RAW, Link, Samples, Task
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.launch import place_of
from hpcdist.tools.bench.harness.peers import MPIS, OPEN_MPI
from hpcdist.tools.cluster import plan
from hpcdist.tools.cluster.plan import Network
from hpcdist.util.parameters import Listed

PART = ALGORITHMS
SIZES = "8,4KiB,64KiB,1MiB,16MiB"
SECONDS = 300.0
SAMPLES = Samples(3, 31, 50, 2)
LAYERED = "hierarchical"  # with one rank per host, this algorithm is measured only if there are several racks


def measure(
    draft: Draft[AllreducePart],
    asked: PeerSelection,
    sizes: tuple[int, ...],
    names: tuple[str, ...],
    ranks: tuple[int, ...],
    hosts: tuple[int, ...],
    rates: tuple[int, ...],
    racks: int,
    rack_rate: int | None,
    rounds: int,
    seconds: float,
    name: str,
) -> None:
    """Compare the all-reduce algorithms `names` with `MPI_Allreduce`, and add the results to the report `draft`.

    Each rank count in `ranks` runs on this machine with every MPI library. Each host count in `hosts` runs on virtual
    hosts with Open MPI only.
    """
    try:
        networks = [plan.network(count, rate, racks, rack_rate) for rate in rates for count in filter(None, hosts)]
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    numbers = [number for number in ranks if number]
    if numbers:
        part, found = asked.begin(draft, PART, MPIS)
    for number in numbers:
        effort = RoundSettings(PART, number, rounds, rounds, seconds, _pairs(names))
        here(draft, part, found, effort, sizes, SAMPLES, lambda peer: (LIBRARY, *names))

    def on_hosts(network: Network) -> None:
        count = len(network.hosts)
        usable = [each for each in names if each != SHARED and (network.racks > 1 or each != LAYERED)]
        part, found = asked.begin(draft, part_of(PART, place_of(network), count), [OPEN_MPI])
        effort = RoundSettings(PART, count, rounds, min(LEAST_ROUNDS, rounds), seconds, _pairs([*usable, AUTO]))
        rack_of = tuple(host.rack for host in network.hosts) if network.racks > 1 else ()
        link = Link(network.hosts[0].rate)
        task = Task(sizes, (), "", CASE_SECONDS, 1, SAMPLES.most, CALLS, 0, 0, link, priced=True, racks=rack_of)
        cases = (RAW, LIBRARY, *usable, AUTO)
        draft.on_hosts(
            part, network, name, lambda place: Rounds(draft, part, place, found, effort, task, lambda peer: cases).run()
        )

    for network in networks:
        on_hosts(network)


def _pairs(names: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple((name, other) for name in names for other in (LIBRARY, RAW))


command = peer_report.peer_subcommand(
    PART,
    "Compare each all-reduce algorithm with MPI_Allreduce, on this machine or on virtual hosts. On virtual hosts, "
    "also compare with raw TCP and with the cost model's predictions.",
    measure,
    options.sizes(SIZES),
    click.option(
        "--algorithms",
        "names",
        type=Listed("names", check),
        default=",".join(NAMES),
        help="Comma-separated algorithms to measure. On virtual hosts, the `shared` algorithm is never measured, and "
        "`hierarchical` only if --racks is above 1.",
    ),
    options.numbers("--ranks", "2", RANKS_HELP, none=True),
    options.numbers(
        "--hosts",
        "0",
        "Comma-separated numbers of virtual hosts to run on, using Open MPI; 0 runs no jobs on virtual hosts.",
        none=True,
    ),
    options.rates("200mbit,1gbit"),
    options.RACKS,
    options.rounds(
        11,
        "Measurement rounds per size. On virtual hosts, a size stops early if it exceeds its share of --seconds.",
    ),
    options.seconds(SECONDS, "Approximate time budget in seconds for each rank or host count."),
    options.NAME,
)
