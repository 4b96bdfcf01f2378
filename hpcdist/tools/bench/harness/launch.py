"""Launch benchmark jobs for an MPI library or Gloo, on the local machine or on virtual hosts."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from hpcdist.tools.bench.harness.peers import INTEL, MPICH, Peer
from hpcdist.tools.bench.harness.processes import Process, temporary_folder
from hpcdist.tools.cluster import hosts
from hpcdist.tools.cluster.plan import Network, format_rate
from hpcdist.tools.cluster.state import folder

CLI = ("-c", "from hpcdist.cli.main import main; main()")
HERE = "here"  # the place name of ranks on this machine

# With more ranks than cores, a rank that waits for a message must yield its core. `hpcdist run` and
# `hpcdist cluster run` already configure this for Open MPI and MPICH.
OVERSUBSCRIBED_VARIABLES = {
    INTEL: {"I_MPI_THREAD_YIELD": "2", "I_MPI_PIN": "0"},
    MPICH: {"MPIR_CVAR_POLLS_BEFORE_YIELD": "1"},
}
# Restrict the libraries to TCP between virtual hosts.
TCP = {
    MPICH: {"UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "eth0", "FI_PROVIDER": "tcp"},
    INTEL: {"I_MPI_FABRICS": "ofi", "FI_PROVIDER": "tcp", "FI_TCP_IFACE": "eth0"},
}
# Hydra's options for replacing ssh with another program.
AGENT_OPTIONS = {MPICH: ("-launcher", "-launcher-exec"), INTEL: ("-bootstrap", "-bootstrap-exec")}
# Hydra passes ssh options before the host name; this wrapper drops them.
AGENT = """#!/bin/sh
while case $1 in -*) true ;; *) false ;; esac; do shift; done
exec sh {agent} "$@"
"""
# Runs a rank of Open MPI or Gloo on its entry of the CPU list $0. With a core of its own, it need not yield.
PINNED = """cpu=$(echo "$0" | cut -d, -f$((${OMPI_COMM_WORLD_RANK:-$RANK} + 1)))
OMPI_MCA_mpi_yield_when_idle=0 exec taskset -c "$cpu" "$@"
"""


class Place(Protocol):
    """A place to run benchmark jobs: the local machine or a virtual cluster."""

    name: str

    def ranks(self, peer: Peer, count: int, program: Sequence[str]) -> list[Process]:
        """Return the commands that launch `count` MPI ranks with the Python environment of the library `peer`.

        `program` holds the arguments for the Python interpreter.
        """

    def gloo(self, peer: Peer, count: int, program: Sequence[str]) -> list[Process]:
        """Return one command per rank of a Gloo job, using the PyTorch environment `peer`.

        `program` holds the arguments for the Python interpreter.
        """


class LocalMachine:
    """Runs benchmark jobs on the local machine, with the command `launcher` (such as srun) if one is given."""

    name = HERE

    def __init__(self, launcher: Sequence[str] = ()) -> None:
        self.launcher = launcher

    def ranks(self, peer: Peer, count: int, program: Sequence[str]) -> list[Process]:
        """Return the command that launches `count` local MPI ranks with the Python environment of the library `peer`.

        The default launcher is `hpcdist run`, which adds the options that this MPI library needs.
        """
        if self.launcher:
            return [Process([*self.launcher, "-n", str(count), str(peer.python), *program])]
        oversubscribed = count > len(os.sched_getaffinity(0))
        start = [str(peer.python), *CLI, "run", "-n", str(count), "--", str(peer.python), *program]
        return [Process(start, OVERSUBSCRIBED_VARIABLES.get(peer.name, {}) if oversubscribed else {})]

    def gloo(self, peer: Peer, count: int, program: Sequence[str]) -> list[Process]:
        """Return one command per Gloo rank. Ranks connect over loopback TCP, Gloo's only intra-node transport."""
        port = free_port()
        return [
            Process([str(peer.python), *program], rank_of(rank, count, "127.0.0.1", port, "lo"))
            for rank in range(count)
        ]


class Hosts:
    """Runs benchmark jobs on a running virtual cluster. Consecutive ranks share a host only if hosts are too few.

    `agent` is the script that Hydra, the launcher of MPICH and Intel MPI, calls instead of ssh to enter a host.
    If `pins_ranks` is set and this machine has enough CPUs, each rank gets one to itself.
    """

    pins_ranks = False

    def __init__(self, cluster: str, network: Network, name: str, agent: Path) -> None:
        self.cluster, self.network, self.name, self.agent = cluster, network, name, agent

    def _per_host(self, count: int) -> int:
        return -(-count // len(self.network.hosts))

    def _python(self, peer: Peer, count: int) -> list[str]:
        cpus = sorted(os.sched_getaffinity(0))
        if self.pins_ranks and count <= len(cpus):
            return ["sh", "-c", PINNED, ",".join(map(str, cpus)), str(peer.python)]
        return [str(peer.python)]

    def ranks(self, peer: Peer, count: int, program: Sequence[str]) -> list[Process]:
        """Return the command that launches `count` MPI ranks on the virtual hosts, from the cluster's head node.

        The launcher is mpirun if the library `peer` is Open MPI, and Hydra if it is MPICH or Intel MPI.
        """
        command = [*self._python(peer, count), *program]
        cluster = [str(peer.python), *CLI, "cluster"]
        if peer.name not in AGENT_OPTIONS:
            return [Process([*cluster, "run", "--name", self.cluster, "-n", str(count), "--", *command])]
        launcher, agent = AGENT_OPTIONS[peer.name]
        used = ",".join(host.name for host in self.network.hosts[:count])
        hydra = [str(peer.python.with_name("mpiexec.hydra")), launcher, "ssh", agent, str(self.agent)]
        placed = [*hydra, "-hosts", used, "-ppn", str(self._per_host(count)), "-n", str(count)]
        variables = {**OVERSUBSCRIBED_VARIABLES[peer.name], **TCP[peer.name], "OMP_NUM_THREADS": "1"}
        if peer.name == INTEL:  # its libfabric finds the TCP provider only through this variable
            variables["FI_PROVIDER_PATH"] = str(peer.python.parents[1] / "lib" / "libfabric")
        return [Process([*cluster, "exec", "--name", self.cluster, "--", *placed, *command], variables)]

    def gloo(self, peer: Peer, count: int, program: Sequence[str]) -> list[Process]:
        """Return one command per Gloo rank. Each runs the Python arguments `program` on its virtual host."""
        used = [self.network.hosts[rank // self._per_host(count)] for rank in range(count)]
        port = free_port()
        enter = [sys.executable, *CLI, "cluster", "exec", "--name", self.cluster, "--host"]
        return [
            Process(
                [*enter, host.name, "--", *self._python(peer, count), *program],
                rank_of(rank, count, used[0].address, port, "eth0"),
            )
            for rank, host in enumerate(used)
        ]


def rank_of(rank: int, size: int, address: str, port: int, interface: str) -> dict[str, str]:
    """Return the environment variables that torch.distributed needs to initialize one rank."""
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(size),
        "MASTER_ADDR": address,
        "MASTER_PORT": str(port),
        "GLOO_SOCKET_IFNAME": interface,
        "OMP_NUM_THREADS": "1",
    }


def under_torchrun(place: Place, peer: Peer, count: int, program: Sequence[str]) -> list[Process]:
    """Return one torchrun command per rank. `program` is a script, or `-m` and a module, with its arguments."""
    options = {"PET_NODE_RANK": "RANK", "PET_MASTER_ADDR": "MASTER_ADDR", "PET_MASTER_PORT": "MASTER_PORT"}
    return [
        Process(agent.argv, agent.variables | {option: agent.variables[name] for option, name in options.items()})
        for agent in place.gloo(peer, count, ["-m", "torch.distributed.run", f"--nnodes={count}", *program])
    ]


def place_of(network: Network) -> str:
    """Return the label of a virtual cluster in reports, such as "200mbit, 2 racks, 100mbit to each".

    The label gives the link rate, followed by any racks, slow hosts and lossless mode.
    """
    fastest = max(host.rate for host in network.hosts)
    racks = [f"{network.racks} racks, {format_rate(network.rack_rate)} to each"] if network.rack_rate else []
    slow = [f"{host.name} {format_rate(host.rate)}" for host in network.hosts if host.rate < fastest]
    return ", ".join([format_rate(fastest), *racks, *slow, *["lossless"] * network.lossless])


def free_port() -> int:
    """Return a TCP port that is currently unused."""
    with socket.socket() as probe:
        probe.bind(("", 0))
        return probe.getsockname()[1]


@contextmanager
def cluster(name: str, network: Network) -> Iterator[Hosts]:
    """Create a virtual cluster, and tear it down when the context exits for any reason.

    Raises:
        StateError: If a cluster of that name already exists.
        NamespaceError: If this machine does not allow creating the namespaces.
    """
    made = hosts.up(name, network)
    try:
        with temporary_folder() as temporary:
            agent = temporary / "agent"
            agent.write_text(AGENT.format(agent=folder(made.name) / "agent"))
            agent.chmod(0o755)
            yield Hosts(name, network, place_of(network), agent)
    finally:
        hosts.down(name)
