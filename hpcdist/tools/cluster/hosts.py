"""Create and destroy virtual clusters, and inject host and link failures."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from hpcdist.tools.cluster import namespaces, plan, shared_folder, slurm, state, wire
from hpcdist.tools.cluster.namespaces import Process
from hpcdist.tools.cluster.plan import Host, Network, NodeResources
from hpcdist.tools.cluster.state import Cluster, StateError

LINGER = 1.0  # seconds for a dead host's last packets to leave
# Launch agent that mpirun runs instead of ssh. Its arguments are a host name and a shell command for that host.
AGENT = """#!/bin/sh
host=$1
shift
case $host in
{cases}
*) echo "host $host is dead or is not part of this cluster" >&2; exit 1 ;;
esac
exec nsenter --target "$first" --preserve-credentials {kinds} -- sh -c "$*"
"""


@dataclass(frozen=True)
class HostStatus:
    """Status of a virtual host.

    Attributes:
        host: The host.
        state: "up", "cut" (its link is down) or "dead".
        processes: Number of processes on the host, excluding its init process.
    """

    host: Host
    state: str
    processes: int


def up(name: str, network: Network, equipment: NodeResources | None = None) -> Cluster:
    """Create a virtual cluster and return its state.

    If this call fails or the calling process dies partway, the kernel removes everything that was created.

    Args:
        name: Name by which other commands refer to the cluster.
        network: The hosts and their links.
        equipment: Cores and GPUs per host to declare to Slurm, or None to run without Slurm.

    Raises:
        StateError: If a cluster with this name is already running.
        NamespaceError: If a required tool is missing or the kernel does not allow namespaces.
    """
    namespaces.check_tools()
    if equipment:
        slurm.check_tools()
    if network.folder:
        shared_folder.check_tools()
    if network.latency:
        wire.check_tools()
    with state.lock():
        if state.find(name):
            raise StateError(f"cluster {name!r} is already up; stop it with: hpcdist cluster down --name {name}")
        state.forget(name)
        try:
            return _build(name, network, equipment)
        except BaseException:
            state.forget(name)
            raise


def _build(name: str, network: Network, equipment: NodeResources | None) -> Cluster:
    folder = state.folder(name)
    (folder / "tmp").mkdir(parents=True)
    (folder / "hosts").write_text(plan.hosts_file(network))
    switch, pipe = namespaces.start_switch(plan.HEAD, folder)
    with pipe:
        for command in plan.switch_commands(network):
            namespaces.call(switch, command)
        cluster = Cluster(name, network, switch, {}, equipment)
        if network.latency:
            cluster = replace(cluster, wire=wire.start(switch, network, folder))
        if network.folder:
            shared_folder.serve(cluster)
        for host in network.hosts:
            cluster = _boot(cluster, host)
        if equipment:
            slurm.start(cluster, equipment)
        _save(cluster)
        pipe.write("stay\n")
    return cluster


def _boot(cluster: Cluster, host: Host) -> Cluster:
    """Start a host, connect it to the switch, and return the updated cluster state."""
    first = namespaces.start_host(cluster.switch, host.name, cluster.folder)
    for command in plan.port_commands(cluster.network, host, first.pid):
        namespaces.call(cluster.switch, command)
    for command in plan.host_commands(cluster.network, host):
        namespaces.call(first, command)
    if cluster.network.folder:
        shared_folder.mount(cluster, first)
    return replace(cluster, hosts={**cluster.hosts, host.name: first})


def _save(cluster: Cluster) -> None:
    cases = "\n".join(f"{name}) first={first.pid} ;;" for name, first in cluster.hosts.items() if first.alive())
    (cluster.folder / "agent").write_text(AGENT.format(cases=cases, kinds=" ".join(namespaces.ALL_NAMESPACES)))
    state.save(cluster)


def down(name: str) -> None:
    """Shut down the virtual cluster `name`: kill its processes, wait for them to exit, and delete its files.

    Also removes the files that a crashed cluster of this name left behind.

    Raises:
        StateError: If there is neither a running cluster nor leftover files with this name.
    """
    with state.lock():
        cluster = state.find(name)
        if cluster is None and not state.folder(name).exists():
            state.load(name)  # raises
        if cluster:
            launchers = namespaces.namespace_processes(cluster.switch, "net")
            for process in [*launchers, cluster.switch]:
                process.kill()
        state.forget(name)


def host_statuses(cluster: Cluster) -> list[HostStatus]:
    """Return the status of every host in `cluster`."""
    ports_up = {link["ifname"] for link in _links(cluster) if "UP" in link["flags"]}
    return [_condition(host, cluster.hosts[host.name], host.port in ports_up) for host in cluster.network.hosts]


def _condition(host: Host, first: Process, link_up: bool) -> HostStatus:
    if not first.alive():
        return HostStatus(host, "dead", 0)
    return HostStatus(host, "up" if link_up else "cut", len(namespaces.namespace_processes(first, "pid")))


def cut(name: str, host_name: str) -> None:
    """Unplug a virtual host of the cluster `name` from the network. Its processes keep running."""
    with state.lock():
        cluster = state.load(name)
        namespaces.call(cluster.switch, ("ip", "link", "set", require_alive(cluster, host_name).port, "down"))


def heal(name: str, host_name: str) -> None:
    """Restore the network link of a virtual host in the cluster `name`, or boot the host again if it is dead."""
    with state.lock():
        cluster = state.load(name)
        host = cluster.network.host(host_name)
        if cluster.hosts[host_name].alive():
            namespaces.call(cluster.switch, ("ip", "link", "set", host.port, "up"))
        else:
            _wait_until_unplugged(cluster, host)
            cluster = _boot(cluster, host)
            _save(cluster)
            if cluster.slurm:
                slurm.start_node(cluster, host_name)


def kill(name: str, host_name: str) -> None:
    """Kill all processes of a virtual host in the cluster `name`. Other hosts see their connections to it close."""
    with state.lock():
        cluster = state.load(name)
        host = require_alive(cluster, host_name)
        cluster.hosts[host_name].kill()
        _wait_until_unplugged(cluster, host)
        _save(cluster)


def require_alive(cluster: Cluster, host_name: str) -> Host:
    """Return the host named `host_name`, checking that it is alive.

    Raises:
        StateError: If the host is dead.
        ValueError: If the cluster has no such host.
    """
    host = cluster.network.host(host_name)
    if not cluster.hosts[host_name].alive():
        heal = f"hpcdist cluster heal {host_name} --name {cluster.name}"
        raise StateError(f"host {host_name} is dead; start it again with: {heal}")
    return host


def _wait_until_unplugged(cluster: Cluster, host: Host) -> None:
    """Wait until a dead host's ports have left the virtual switch, and delete them if that takes long.

    The kernel removes them with the host's namespace, which lives for as long as a socket waits for a lost peer.
    """
    delete_at = time.monotonic() + LINGER

    def is_unplugged() -> bool:
        ports = {host.port, f"{plan.FRONT}-{host.name}"} & {link["ifname"] for link in _links(cluster)}
        for port in ports if time.monotonic() > delete_at else ():
            with suppress(namespaces.NamespaceError):  # it has just gone
                namespaces.call(cluster.switch, ("ip", "link", "delete", port))
        return not ports

    namespaces.wait_until(is_unplugged, f"the link of {host.name} to be removed")


def _links(cluster: Cluster) -> list[dict[str, Any]]:
    """Return the virtual switch's network interfaces, as reported by `ip -json link show`."""
    return json.loads(namespaces.call(cluster.switch, ("ip", "-json", "link", "show")))
