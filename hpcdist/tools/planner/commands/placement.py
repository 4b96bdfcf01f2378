"""`hpcdist place`: compute a topology-aware mapping of ranks to hosts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import click
import numpy as np
from rich.console import Console
from rich.table import Table

from hpcdist.simulate import placement, slurm_topology, topology_file
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import Topology, of_racks
from hpcdist.simulate.workload import NONE, Ints, Workload
from hpcdist.tools.cluster import state
from hpcdist.tools.cluster.topology import topology_of
from hpcdist.tools.planner.traffic import traffic
from hpcdist.util import hostlist
from hpcdist.util.parameters import reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES, abridged, format_bytes
from hpcdist.util.text_files import printable

HOSTS, RANKFILE = "hosts", "rankfile"
MAX_PAIRS = 1 << 22  # limit on ranks x --ep, the number of pairs of ranks that exchange tokens


class _Messages(NamedTuple):
    """The nonzero entries of a rank-to-rank traffic matrix, as arrays of senders, receivers and byte counts."""

    src: Ints
    dst: Ints
    nbytes: np.ndarray

    @classmethod
    def of(cls, matrix: np.ndarray) -> _Messages:
        """Extract the nonzero entries of a traffic matrix, which holds bytes and is indexed by [sender, receiver]."""
        src, dst = matrix.nonzero()
        return cls(src, dst, matrix[src, dst])


@click.command()
@click.option("--dp", type=click.IntRange(1), default=1, help="Data-parallel degree.")
@click.option("--pp", type=click.IntRange(1), default=1, help="Pipeline-parallel degree.")
@click.option("--ep", type=click.IntRange(1), default=1, help="Expert-parallel degree.")
@click.option("--gradients", type=BYTES, default="100MiB", help="Size in bytes of one rank's gradients.")
@click.option(
    "--activations",
    type=BYTES,
    default="10MiB",
    help="Activation bytes sent between adjacent pipeline stages per training step.",
)
@click.option(
    "--tokens",
    type=BYTES,
    default="10MiB",
    help="Bytes of token data that one rank sends to mixture-of-experts layers per training step.",
)
@click.option(
    "--ranks-per-host",
    type=click.IntRange(1),
    help="Maximum number of ranks on each host.  [default: `ranks` in the topology file, or 1]",
)
@click.option("--cluster", help="Take the topology from the named virtual cluster, started with `hpcdist cluster up`.")
@click.option(
    "--topology",
    "file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Topology file: TOML, topology.conf, or the output of `scontrol show topology`.  [default: query Slurm]",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the rank-to-host mapping to this file instead of printing it.",
)
@click.option(
    "--format",
    "form",
    type=click.Choice([HOSTS, RANKFILE]),
    default=HOSTS,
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
    ranks_per_host: int | None,
    cluster: str | None,
    file: Path | None,
    out: Path | None,
    form: str,
) -> None:
    """Map ranks to hosts so that little traffic crosses between racks.

    Ranks are numbered as in `hpcdist train --dp --pp --ep`. Inside a Slurm job, only the job's hosts are used. The
    default --out file has one host per rank, for

        mpirun --map-by seq --hostfile FILE ...

        SLURM_HOSTFILE=FILE srun --distribution=arbitrary ...

    With --format rankfile it is an Open MPI rankfile with one core per rank, for

        mpirun --map-by rankfile:file=FILE ...

    The search is a heuristic, but never does worse than filling the hosts in order.
    """
    size = dp * pp * ep
    _check_limits(size, ep)
    topology, usable = _topology_and_hosts(cluster, file)
    topology = replace(topology, ranks=ranks_per_host or topology.ranks)
    topology.check_size()
    slots = (usable[:, np.newaxis] * topology.ranks + np.arange(topology.ranks)).ravel()
    if size > len(slots):
        raise ValueError(
            f"{size} ranks do not fit into {len(slots)} slots on {len(usable)} hosts; lower --dp, --pp or --ep, or "
            "raise --ranks-per-host"
        )
    slots = slots[placement.candidates(topology.rack_of(slots), size)]

    sent = {kind: _Messages.of(each) for kind, each in traffic(size, pp, ep, gradients, activations, tokens).items()}
    total, distances = np.zeros((size, size)), topology.distances(slots)
    for src, dst, nbytes in sent.values():
        total[src, dst] += nbytes
    best = placement.place(total, distances, placement.fullest_racks_first(topology.rack_of(slots)))
    orders = {"block placement": np.arange(size), "optimized": best}

    Console().print(_table(sent, {name: topology.rack_of(slots[order]) for name, order in orders.items()}))
    network, messages = Network(topology), _Messages.of(total)
    costs = [placement.cost(total, distances, order) for order in orders.values()]
    seconds = [_seconds(messages, network, slots[order]) for order in orders.values()]
    click.echo(
        f"{size} ranks on {len(usable)} hosts: {_ratio(*costs)} x the cost of block placement, and "
        f"{_ratio(*seconds)} x its time if all traffic is sent at once"
    )
    together = -(-pp * ep // topology.ranks)
    if dp > 1 < together:
        click.echo(
            f"sbatch --segment={together} keeps the hosts of each model replica together if Slurm uses a block topology"
        )
    hosts = [topology.hosts[slot // topology.ranks] for slot in slots[best]]
    if out:
        out.write_text("".join(f"{line}\n" for line in (hosts if form == HOSTS else _rankfile(hosts))), "utf-8")
    else:
        click.echo(" ".join(f"{rank}:{host}" for rank, host in enumerate(hosts)))


def _check_limits(size: int, ep: int) -> None:
    if size > placement.MAX_RANKS:
        raise ValueError(f"--dp x --pp x --ep must be at most {placement.MAX_RANKS:,} ranks, got {size:,}")
    if size * ep > MAX_PAIRS:
        raise ValueError(f"--ep must be at most {MAX_PAIRS // size:,} for {size:,} ranks, got {ep:,}")


def _topology_and_hosts(cluster: str | None, file: Path | None) -> tuple[Topology, Ints]:
    """Load the cluster topology from --cluster, --topology or Slurm, and return it with the usable hosts' indices.

    Inside a Slurm job, only the job's hosts are usable. Otherwise all hosts are.
    """
    job = hostlist.job_hosts()
    if cluster:
        topology, source = topology_of(state.load(cluster).network), f"cluster {cluster}"
    elif file:
        topology, source = topology_file.load(file), str(file)
    elif racks := slurm_topology.query():
        topology, source = of_racks(racks), f"`{slurm_topology.COMMAND}`"
    elif job:
        click.echo(
            "Slurm has no topology plugin, so all hosts count as one rack; --topology can name the racks", err=True
        )
        return of_racks([job[1]]), np.arange(len(job[1]))
    else:
        raise ValueError("Slurm has no topology plugin; give --topology, or run inside a job to use the job's hosts")
    if not job:
        return topology, np.arange(len(topology.hosts))
    variable, allocated = job
    index = {host: number for number, host in enumerate(topology.hosts)}
    if missing := [host for host in allocated if host not in index]:
        raise ValueError(
            f"{printable(source)} lacks the job's host {abridged(missing, 1)} (from {variable}); give a --topology "
            f"that lists all of the job's hosts, or unset {' and '.join(hostlist.JOB_VARIABLES)}"
        )
    return topology, np.sort(np.array([index[host] for host in allocated], np.int64))


def _seconds(messages: _Messages, network: Network, slots: Ints) -> float:
    """Return the simulated seconds to send all messages concurrently, if rank i runs at position `slots[i]`."""
    work = Workload(network)
    exchange = network.exchange(slots[messages.src], slots[messages.dst], messages.nbytes)
    work.exchange("all", 0, exchange, np.array([NONE]))
    return work.simulate().seconds


def _ratio(block: float, optimized: float) -> str:
    return digits(optimized / block if block else 1.0)


def _rankfile(hosts: list[str]) -> Iterator[str]:
    """Yield the lines of an Open MPI rankfile, given the host of each rank."""
    used: Counter[str] = Counter()
    for rank, host in enumerate(hosts):
        yield f"rank {rank}={host} slot={used[host]}"
        used[host] += 1


def _table(sent: dict[str, _Messages], racks: dict[str, Ints]) -> Table:
    """Build a table that compares rank placements by the bytes of each kind of traffic that cross between racks.

    `racks` maps the name of each placement to the rack of each rank.
    """
    grid = Table()
    grid.add_column("between racks", no_wrap=True)
    for name in racks:
        grid.add_column(name, justify="right", no_wrap=True)
    for kind, (src, dst, nbytes) in sent.items():
        if len(nbytes):
            grid.add_row(kind, *(format_bytes(round(nbytes[each[src] != each[dst]].sum())) for each in racks.values()))
    return grid
