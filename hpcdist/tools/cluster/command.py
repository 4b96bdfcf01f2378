"""The `hpcdist cluster` command, which manages virtual hosts on this machine."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import click

from hpcdist.tools.cluster import hosts, plan, shared_folder, slurm, state
from hpcdist.tools.cluster.namespaces import NamespaceError
from hpcdist.tools.cluster.state import Cluster, StateError
from hpcdist.util.parameters import Parsed, reported


def _host_rate(text: str) -> tuple[str, int]:
    host, equals, rate = text.partition("=")
    if not equals:
        raise ValueError(f"expected HOST=RATE, for example n3=20mbit, got {text!r}")
    return host, plan.parse_rate(rate)


RATE, HOST_RATE = Parsed("rate", plan.parse_rate), Parsed("host=rate", _host_rate)
LATENCY = Parsed("time", plan.parse_latency)
NAME = click.option("--name", default="hpcdist", help="Name of the virtual cluster.")
_reported = reported(StateError, NamespaceError)


@click.group()
def cluster() -> None:
    """Emulate a cluster with virtual hosts on this machine.

        hpcdist cluster up --hosts 8 --rate 200mbit

        hpcdist cluster run -n 8 -- hpcdist sweep --min-bytes 1MiB

        hpcdist cluster down

    Each host has its own name, network stack and process IDs. Ranks on different hosts communicate only over TCP,
    through rate-limited links. Slurm can be started on the hosts. Requires root or unprivileged user namespaces.
    """


@cluster.command()
@click.option("--hosts", "count", type=click.IntRange(min=1), required=True, help="Number of hosts (n1, n2, ...).")
@click.option("--rate", type=RATE, required=True, help="Link rate of each host, per direction, e.g. 200mbit.")
@click.option(
    "--latency", type=LATENCY, help="One-way latency between hosts, e.g. 40us. Such links have no burst or loss."
)
@click.option(
    "--slowdown",
    type=click.FloatRange(min=1),
    metavar="FACTOR",
    help="Run links with a latency in slow motion, so that the cores hardly matter. Hosts see the nominal rate.",
)
@click.option("--racks", type=click.IntRange(min=1), default=1, help="Number of racks to spread the hosts over.")
@click.option("--rack-rate", type=RATE, help="Uplink rate of each rack, per direction. Required if --racks is above 1.")
@click.option(
    "--slow",
    type=HOST_RATE,
    multiple=True,
    metavar="HOST=RATE",
    help="Override the link rate of one host, e.g. n3=20mbit. May be repeated.",
)
@click.option(
    "--front-rate",
    type=RATE,
    help="Add a second network (eth1) with this link rate, e.g. for storage. MPI does not use it.",
)
@click.option(
    "--lossless",
    is_flag=True,
    help="Emulate a lossless fabric: no packet drops, and at most 256 KiB in flight per connection.",
)
@click.option(
    "--folder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Directory to share as a network file system. Hosts mount it over each network. Requires sshfs and socat.",
)
@click.option("--slurm", "with_slurm", is_flag=True, help="Start Slurm with the hosts as its nodes. Requires root.")
@click.option("--cores", type=click.IntRange(min=1), help="Cores per host to declare to Slurm.  [default: 4]")
@click.option("--gpus", type=click.IntRange(min=0), help="Dummy GPUs per host to declare to Slurm.  [default: 0]")
@click.option("--slurm-topology", is_flag=True, help="Declare the racks to Slurm, in a topology.conf.")
@NAME
@_reported
def up(
    count: int,
    rate: int,
    latency: float | None,
    slowdown: float | None,
    racks: int,
    rack_rate: int | None,
    slow: tuple[tuple[str, int], ...],
    front_rate: int | None,
    lossless: bool,
    folder: Path | None,
    with_slurm: bool,
    slurm_topology: bool,
    cores: int | None,
    gpus: int | None,
    name: str,
) -> None:
    """Create virtual hosts and the network between them.

    Each host is a set of Linux namespaces with its own name, eth0, process IDs and /dev/shm. The machine's interfaces
    and firewall are not changed.

    A link is a token bucket in each direction, which passes the first 256 KiB at once. It queues 100 ms of traffic and
    then drops packets, but never reorders them. --lossless is closer to InfiniBand, and gives more repeatable timings.

    With --latency, a packet occupies the sender's and the receiver's port for its bytes, and for at least a fifth of
    the latency. Without root, a busy machine adds to the latency.

    `hpcdist cluster exec --help` describes the cluster's Slurm.
    """
    if not with_slurm and (cores or gpus or slurm_topology):
        raise ValueError(
            "--slurm-topology, --cores and --gpus only configure Slurm's nodes; add --slurm or remove them"
        )
    equipment = plan.NodeResources(cores or 4, gpus or 0, slurm_topology) if with_slurm else None
    where = str(folder.absolute()) if folder else ""
    network = plan.network(count, rate, racks, rack_rate, dict(slow), front_rate, where, lossless)
    if latency:
        network = plan.with_latency(network, latency, slowdown or 1.0)
    elif slowdown:
        raise ValueError("--slowdown slows down links with a latency; add --latency, or lower --rate")
    made = hosts.up(name, network, equipment)
    _show(made)
    for address, point in shared_folder.mount_points(made).items():
        click.echo(f"{folder} over {address}: {point}")


@cluster.command()
@click.option("--name", help="Show only the cluster with this name.  [default: all clusters]")
@_reported
def status(name: str | None) -> None:
    """Show the running clusters and the state of each host."""
    shown = [state.load(name)] if name else [found for each in state.names() if (found := state.find(each))]
    for each in shown:
        _show(each)
    if not shown:
        click.echo("no cluster is up")


def _show(each: Cluster) -> None:
    network = each.network
    between = f", {network.racks} racks, {plan.format_rate(network.rack_rate)} to each" if network.rack_rate else ""
    if network.latency:
        between = f", latency {network.latency * 1e6:g} us, slowdown {network.slowdown:g}"
    click.echo(f"cluster {each.name}: {len(network.hosts)} hosts{between}")
    column = "  slurm" if each.slurm else ""
    click.echo(f"  {'host':<6}{'address':<15}{'rack':>4}  {'link':<10}{'state':<7}processes{column}")
    nodes = _nodes(each) if each.slurm else {}
    for condition in hosts.host_statuses(each):
        host = condition.host
        where = f"{host.name:<6}{host.address:<15}{host.rack:>4}  {plan.format_rate(host.rate):<10}"
        click.echo(f"  {where}{condition.state:<7}{condition.processes:<9}  {nodes.get(host.name, '')}".rstrip())


def _nodes(each: Cluster) -> dict[str, str]:
    """Return Slurm's state for each host. If Slurm does not respond, print an error and return an empty dict."""
    try:
        return slurm.states(each)
    except NamespaceError as error:
        click.echo(f"Error: Slurm is not responding: {error}", err=True)
        return {}


# Options after COMMAND are passed to COMMAND, as with `hpcdist run`.
@cluster.command(context_settings={"allow_interspersed_args": False})
@click.option("-n", "-np", "--np", "ranks", type=click.IntRange(min=1), required=True, help="Number of ranks to start.")
@click.option(
    "--ppn", type=click.IntRange(min=1), help="Ranks per host; hosts are filled in order.  [default: spread evenly]"
)
@click.option("--mpirun", metavar="PATH", help="Path of Open MPI's mpirun.  [default: detected automatically]")
@click.option(
    "--order",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Host file with one line per rank, as written by `hpcdist place --out`.",
)
@click.option("--survive", is_flag=True, help="Keep the job running when ranks die; see `hpcdist run --survive`.")
@NAME
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
@_reported
def run(
    ranks: int,
    ppn: int | None,
    mpirun: str | None,
    order: Path | None,
    survive: bool,
    name: str,
    command: tuple[str, ...],
) -> None:
    """Run COMMAND as an MPI job on the virtual hosts.

    Exits with mpirun's exit code. If a host dies during the job and mpirun still returns 0, exits with 1. A cut link
    is not detected. On a busy machine, Open MPI may warn that setpgid failed in the parent, which is harmless.
    """
    from hpcdist.tools.cluster import launch  # imported late because it searches for an MPI installation

    sys.exit(launch.run(state.load(name), ranks, ppn, mpirun, command, order, survive))


@cluster.command("exec", context_settings={"allow_interspersed_args": False})
@click.option("--host", help="Host to run on: n1, n2, ...  [default: the head node]")
@NAME
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
@_reported
def execute(host: str | None, name: str, command: tuple[str, ...]) -> None:
    """Run COMMAND on the head node or on one host.

    COMMAND can be any program, for example a shell or a Slurm command:

        hpcdist cluster exec -- sbatch --wait job.sbatch

    Exits with the exit code of COMMAND.

    In a cluster with --slurm, jobs run as root, and the declared cores and GPUs need not exist. In place of sacct, read
    jobs.log next to $SLURM_CONF. Jobs in the partition urgent preempt those in normal, with a grace time of 30 s and
    preempt_send_user_signal.

    Slurm notices a killed or cut host after 15 to 30 s, and misses one that is healed sooner. sbatch --wait can return
    30 s late. Slurm holds a requeued job for about two minutes; to skip that, wait 2 s and run `scontrol update
    JobId=ID StartTime=now`.
    """
    from hpcdist.tools.cluster import launch  # imported late because it searches for an MPI installation

    launch.exec_command(state.load(name), host, command)


def _add_host_command(act: Callable[[str, str], None], done: str, text: str) -> None:
    """Register a `hpcdist cluster` subcommand that applies the function `act` to one host.

    `text` is its help text. On success, it prints the host name followed by `done`, as in "n3 is dead".
    """

    @cluster.command(act.__name__, help=text)
    @click.argument("host")
    @NAME
    @_reported
    def command(host: str, name: str) -> None:
        act(name, host)
        click.echo(f"{host} {done}")


_add_host_command(
    hosts.cut,
    "is cut off",
    "Take down the network link of HOST.\n\nIts processes keep running, and its peers are not notified.",
)
_add_host_command(hosts.heal, "is up", "Restore the network link of HOST, or restart HOST if it is dead.")
_add_host_command(
    hosts.kill,
    "is dead",
    "Kill all processes on HOST.\n\nTo emulate a power failure, where connections are not closed, cut HOST first.",
)


@cluster.command()
@NAME
@_reported
def down(name: str) -> None:
    """Shut down a cluster and kill all of its processes."""
    hosts.down(name)
    click.echo(f"cluster {name} is down")
