"""`hpcdist place`: compute a topology-aware mapping of ranks to hosts."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import click
import numpy as np
from rich.console import Console
from rich.table import Table

from hpcdist.cluster import state
from hpcdist.cluster.topology import topology_of
from hpcdist.parallel.traffic import traffic
from hpcdist.simulate import placement
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import Topology, read
from hpcdist.simulate.workload import NONE, Workload
from hpcdist.util.parameters import reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES, format_bytes

HOSTS, RANKFILE = "hosts", "rankfile"


@click.command()
@click.option("--dp", type=click.IntRange(1), default=1, show_default=True, help="Data-parallel degree.")
@click.option("--pp", type=click.IntRange(1), default=1, show_default=True, help="Pipeline-parallel degree.")
@click.option("--ep", type=click.IntRange(1), default=1, show_default=True, help="Expert-parallel degree.")
@click.option("--gradients", type=BYTES, default="100MiB", show_default=True, help="Size of the gradients of one rank.")
@click.option(
    "--activations",
    type=BYTES,
    default="10MiB",
    show_default=True,
    help="Activation bytes sent between adjacent pipeline stages per step.",
)
@click.option(
    "--tokens",
    type=BYTES,
    default="10MiB",
    show_default=True,
    help="Token bytes that one rank sends to experts per step.",
)
@click.option(
    "--ranks-per-host", type=click.IntRange(1), default=1, show_default=True, help="Number of rank slots on each host."
)
@click.option("--cluster", help="Take the topology from the running virtual cluster with this name.")
@click.option(
    "--topology",
    "file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Topology file: TOML, or the output of `scontrol show topology`.  [default: query Slurm]",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the mapping to this file instead of printing it.",
)
@click.option(
    "--format",
    "form",
    type=click.Choice([HOSTS, RANKFILE]),
    default=HOSTS,
    show_default=True,
    help="Format of the --out file: one host name per rank, or an Open MPI rankfile.",
)
@reported(state.StateError, OSError)
def place(
    dp: int,
    pp: int,
    ep: int,
    gradients: int,
    activations: int,
    tokens: int,
    ranks_per_host: int,
    cluster: str | None,
    file: Path | None,
    out: Path | None,
    form: str,
) -> None:
    """Map ranks to hosts so that little traffic crosses between racks.

    Ranks are numbered as in `hpcdist train --dp --pp --ep`. The default --out file has one host per rank, for

        mpirun --map-by seq --hostfile FILE ...

        SLURM_HOSTFILE=FILE srun --distribution=arbitrary ...

    With --format rankfile it is an Open MPI rankfile with one core per rank, for

        mpirun --map-by rankfile:file=FILE ...
    """
    where = topology_of(state.load(cluster).network) if cluster else read(file.read_text() if file else _of_slurm())
    where = replace(where, ranks=ranks_per_host)
    size = dp * pp * ep
    found = traffic(size, pp, ep, gradients, activations, tokens)
    distances, total = where.distances(), np.sum([*found.values()], axis=0)
    places = placement.place(total, distances)
    Console().print(_table(found, where, {"block placement": np.arange(size), "optimized": places}))
    ratio = placement.cost(total, distances, places) / (placement.cost(total, distances, np.arange(size)) or 1)
    seconds = [_seconds(total, Network(where), each) for each in (places, np.arange(size))]
    click.echo(
        f"{size} ranks on {len(where.hosts)} hosts: {digits(ratio)} x the cost of block placement, and "
        f"{digits(seconds[0] / (seconds[1] or 1))} x its time if all traffic is sent at once"
    )
    hosts = [where.hosts[each // ranks_per_host] for each in places]
    together = -(-pp * ep // ranks_per_host)
    if dp > 1 < together:
        click.echo(
            f"sbatch --segment={together} keeps the hosts of each model replica together if Slurm uses a block topology"
        )
    if out:
        slots = (hosts[:rank].count(host) for rank, host in enumerate(hosts))
        ranked = (f"rank {rank}={host} slot={slot}" for rank, (host, slot) in enumerate(zip(hosts, slots, strict=True)))
        out.write_text("".join(f"{line}\n" for line in (hosts if form == HOSTS else ranked)))
    else:
        click.echo(" ".join(f"{rank}:{host}" for rank, host in enumerate(hosts)))


def _seconds(total: np.ndarray, network: Network, places: np.ndarray) -> float:
    """Return the simulated time to send all traffic concurrently under the placement `places`."""
    src, dst = total.nonzero()
    work = Workload(network)
    work.exchange("all", 0, network.exchange(places[src], places[dst], total[src, dst]), np.array([NONE]))
    return work.play().seconds


def _of_slurm() -> str:
    """Return the output of `scontrol show topology`."""
    try:
        return subprocess.run(["scontrol", "show", "topology"], capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise ValueError(f"cannot get the topology from Slurm ({error}); give --topology or --cluster") from error


def _table(found: dict[str, np.ndarray], where: Topology, orders: dict[str, np.ndarray]) -> Table:
    """Build a table of the bytes that cross between racks, per traffic type and placement."""
    grid = Table()
    grid.add_column("between racks", no_wrap=True)
    for name in orders:
        grid.add_column(name, justify="right", no_wrap=True)
    racks = np.repeat(where.tiers[0].groups if where.tiers else np.zeros(len(where.hosts), int), where.ranks)
    for kind, matrix in found.items():
        if matrix.any():
            apart = (matrix * np.not_equal.outer(racks[places], racks[places]) for places in orders.values())
            grid.add_row(kind, *(format_bytes(round(each.sum())) for each in apart))
    return grid
