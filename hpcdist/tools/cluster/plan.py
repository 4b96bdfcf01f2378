"""Describe a virtual cluster's network and generate the commands that build it. This module runs no commands."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

HEAD = "head"  # host name of the head node, where mpirun runs
HEAD_ADDRESS = "10.77.255.254"
PREFIX = 16  # a single subnet, so that MPI considers every pair of hosts directly reachable
CORE = "eth0"  # the core bridge is the head node's interface, which Open MPI looks for under the same name as on hosts
FRONT, FRONT_NET = "front", "10.78."  # bridge name and address prefix of the optional front-end network
MTU = 9000
MAX_HOSTS = 200

# The token bucket must hold several segmentation-offload frames (up to 64 KiB each). With a smaller bucket, the link
# reaches only two thirds of its rate.
BUCKET = 256 << 10  # bytes

# Bytes in flight per connection. Linux's default (WINDOW) overflows the queue of a slow link and lets a rank run whole
# steps ahead of its link, so the time of one all-reduce varies between 0.7 and 1.0 s.
WINDOW, LOSSLESS_WINDOW = 4 << 20, 256 << 10

# BBR, the default on some machines, probes the link rate again whenever ranks change peers, which makes an all-reduce
# up to 1.4 times slower. Reno fills the link immediately. CUBIC may not be selectable in a namespace.
CONGESTION_CONTROL = "reno"

LOSSLESS_TCP = {
    "early_retrans": "0",  # tail loss probes would retransmit hundreds of queued packets per collective
    "slow_start_after_idle": "0",
}

# On links with a latency:
WIRE = "wire"  # the device on the head node through which the packets between hosts pass
GAP = 0.2  # the least time for which a message occupies a port, as a share of the latency
# The range of latencies in seconds, after the slowdown. The machine's own delays exceed less, and TCP retries at more.
LATENCIES = 100e-6, 0.1

Command = tuple[str, ...]

_RATE = re.compile(r"(\d+(?:\.\d+)?)\s*([kmg]?)bit", re.IGNORECASE)
_LATENCY = re.compile(r"(\d+(?:\.\d+)?)\s*(ns|us|µs|ms|s)")
_SECONDS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0}
_FACTOR = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9}


@dataclass(frozen=True)
class Host:
    """A virtual host.

    Attributes:
        name: Host name, such as "n1".
        address: IPv4 address on the MPI network.
        rack: Rack number, starting at 1.
        rate: Link rate per direction, in bit/s.
    """

    name: str
    address: str
    rack: int
    rate: int

    @property
    def port(self) -> str:
        """Name of the network interface on the virtual switch to which this host is connected."""
        return f"port-{self.name}"

    @property
    def front(self) -> str:
        """The host's IPv4 address on the optional front-end network, a second network that MPI does not use."""
        return on_front(self.address)


@dataclass(frozen=True)
class Network:
    """The hosts, racks and link rates of a virtual cluster.

    Attributes:
        hosts: All hosts, in order.
        racks: Number of racks.
        rack_rate: Rate of each rack's uplink to the core switch in bit/s, or None if there is only one rack.
        front_rate: Rate in bit/s of each host's link to a second, non-MPI network, or None if there is none.
        folder: Directory on this machine that the hosts mount over each network, or "" for none.
        lossless: Whether to emulate a lossless fabric such as InfiniBand, with a small TCP window and queues that are
            large enough never to drop packets.
        latency: The nominal one-way delay between two hosts in seconds, or 0 for links with token buckets.
        slowdown: The factor by which links with a latency are slower than their nominal rate and latency.
    """

    hosts: tuple[Host, ...]
    racks: int = 1
    rack_rate: int | None = None
    front_rate: int | None = None
    folder: str = ""
    lossless: bool = False
    latency: float = 0.0
    slowdown: float = 1.0

    @property
    def window(self) -> int:
        """Maximum number of bytes in flight per TCP connection."""
        round_trip_nbytes = 2 * (1 + GAP) * self.latency * max(host.rate for host in self.hosts) / 8
        return max(LOSSLESS_WINDOW, round(4 * round_trip_nbytes)) if self.lossless else WINDOW

    def host(self, name: str) -> Host:
        """Return the host named `name`.

        Raises:
            ValueError: If there is no such host.
        """
        for host in self.hosts:
            if host.name == name:
                return host
        raise ValueError(f"unknown host {name!r}; the hosts are {self.hosts[0].name} to {self.hosts[-1].name}")


@dataclass(frozen=True)
class NodeResources:
    """Cores and GPUs per host to declare to Slurm. The cores need not exist, and the GPUs are dummy devices.

    With `has_topology`, Slurm also knows the rack of each host.
    """

    cores: int = 4
    gpus: int = 0
    has_topology: bool = False


def parse_rate(text: str) -> int:
    """Parse a link rate such as "200mbit", "1gbit" or "2.5 Gbit" into bit/s. Prefixes are powers of 1000.

    Raises:
        ValueError: If `text` is not a rate or is below 1 kbit/s.
    """
    match = _RATE.fullmatch(text.strip())
    if not match:
        raise ValueError(f"expected a rate in bits per second, such as 200mbit or 1gbit, got {text!r}")
    bits = round(float(match[1]) * _FACTOR[match[2].lower()])
    if bits < 1000:
        raise ValueError(f"a link rate must be at least 1kbit, got {text!r}")
    return bits


def parse_latency(text: str) -> float:
    """Parse a latency such as "40us" or "2ms" into seconds.

    Raises:
        ValueError: If `text` is not a positive time with a unit.
    """
    match = _LATENCY.fullmatch(text.strip())
    if not match or not float(match[1]):
        raise ValueError(f"expected a time above 0 with its unit, such as 40us or 2ms, got {text!r}")
    return float(match[1]) * _SECONDS[match[2]]


def format_rate(bits: int) -> str:
    """Format a rate in bit/s as on the command line: 200000000 becomes "200mbit"."""
    for prefix in "gmk":
        if bits >= _FACTOR[prefix]:
            return f"{bits / _FACTOR[prefix]:.6g}{prefix}bit"
    return f"{bits}bit"


def network(
    hosts: int,
    rate: int,
    racks: int = 1,
    rack_rate: int | None = None,
    slow: Mapping[str, int] | None = None,
    front_rate: int | None = None,
    folder: str = "",
    lossless: bool = False,
) -> Network:
    """Return the layout of a cluster with hosts n1, n2, ..., spread evenly over the racks.

    Args:
        hosts: Number of hosts, from 1 to 200.
        rate: Link rate of each host per direction, in bit/s.
        racks: Number of racks. Each rack holds consecutive hosts.
        rack_rate: Uplink rate of each rack in bit/s. Required with several racks, and not allowed with one.
        slow: Link rates in bit/s that override `rate`, by host name.
        front_rate: Link rate in bit/s of a second network that MPI does not use, or None for no such network.
        folder: Directory on this machine for the hosts to mount, or "" for none.
        lossless: Whether to emulate a lossless fabric; see `Network`.

    Raises:
        ValueError: If a count is out of range, `rack_rate` does not match `racks`, or `slow` names an unknown host.
    """
    if not 1 <= hosts <= MAX_HOSTS:
        raise ValueError(f"a cluster must have 1 to {MAX_HOSTS} hosts, got {hosts}")
    if not 1 <= racks <= hosts:
        raise ValueError(f"--racks must be between 1 and the number of hosts ({hosts}), got {racks}")
    if (racks > 1) != (rack_rate is not None):
        raise ValueError(f"--rack-rate is required with several racks and not allowed with one, got --racks {racks}")
    rates = dict(slow or {})
    places = [(f"n{i + 1}", i * racks // hosts + 1) for i in range(hosts)]
    laid_out = Network(
        tuple(
            Host(name, f"10.77.{rack}.{number}", rack, rates.pop(name, rate))
            for number, (name, rack) in enumerate(places, 1)
        ),
        racks,
        rack_rate,
        front_rate,
        folder,
        lossless,
    )
    for name in rates:
        laid_out.host(name)  # raises
    return laid_out


def with_latency(plan: Network, latency: float, slowdown: float) -> Network:
    """Return `plan` with lossless links of this nominal `latency` in seconds, which run `slowdown` times slower.

    Raises:
        ValueError: If `plan` has parts that would not be slowed down, or the machine cannot keep such a latency.
    """
    for option, is_given in (("--racks", plan.racks > 1), ("--front-rate", plan.front_rate), ("--folder", plan.folder)):
        if is_given:
            raise ValueError(f"--latency models only the links of the hosts in one rack; remove it or {option}")
    least, most = LATENCIES
    if not least <= round(latency * slowdown, 9) <= most:
        raise ValueError(
            f"--latency times --slowdown must be from {least * 1e3:g} to {most * 1e3:g} ms, got "
            f"{latency * slowdown * 1e3:g} ms; about 2 ms is usual"
        )
    return replace(plan, lossless=True, latency=latency, slowdown=slowdown)


def on_front(address: str) -> str:
    """Map a host's IPv4 address on the MPI network to its address on the second (front-end) network."""
    return FRONT_NET + address.split(".", 2)[2]


def hardware_address(address: str) -> str:
    """Derive a MAC address from an IPv4 address, so that ARP entries stay valid when a host restarts."""
    return ":".join(["02", "00", *(f"{int(part):02x}" for part in address.split("."))])


def hosts_file(plan: Network) -> str:
    """Return the contents of the cluster's /etc/hosts."""
    known = {HEAD_ADDRESS: HEAD, **{host.address: host.name for host in plan.hosts}}
    if plan.front_rate:
        known |= {on_front(address): f"{name}-{FRONT}" for address, name in known.items()}
    return "".join(f"{address} {name}\n" for address, name in {"127.0.0.1": "localhost", **known}.items())


def switch_commands(plan: Network) -> list[Command]:
    """Return the `ip` and `tc` commands that build the virtual switch: its Linux bridges and rack uplinks.

    Run them in the switch's network namespace. The head node uses the interface of the top-level (core) bridge. That
    bridge gets a fixed MAC address, because Linux would otherwise change the address as ports come and go.
    """
    commands: list[Command] = [("ip", "link", "set", "lo", "up"), *_head_bridge(CORE, HEAD_ADDRESS)]
    if plan.racks > 1 and plan.rack_rate:
        for rack in range(1, plan.racks + 1):
            commands += _rack(plan, rack, plan.rack_rate)
    if plan.front_rate:
        commands += _head_bridge(FRONT, on_front(HEAD_ADDRESS))
    return commands


def wire_commands() -> list[Command]:
    """Return the commands that route the packets between hosts into the device `WIRE`. Run them on the head node."""
    settings = {"ip_forward": 1, "conf/all/rp_filter": 0, f"conf/{WIRE}/rp_filter": 0}
    return [
        ("ip", "link", "set", WIRE, "mtu", str(MTU), "txqueuelen", "30000", "up"),
        ("ip", "route", "add", "default", "dev", WIRE, "table", "1"),
        ("ip", "rule", "add", "iif", CORE, "lookup", "1"),
        _set_ipv4(settings),
    ]


def _set_ipv4(settings: Mapping[str, object]) -> Command:
    return ("sh", "-c", " && ".join(f"echo {value} > /proc/sys/net/ipv4/{name}" for name, value in settings.items()))


def _head_bridge(name: str, address: str) -> list[Command]:
    return [
        ("ip", "link", "add", name, "mtu", str(MTU), "address", hardware_address(address), "type", "bridge"),
        ("ip", "address", "add", f"{address}/{PREFIX}", "dev", name),
        ("ip", "link", "set", name, "up"),
    ]


def _rack(plan: Network, rack: int, rate: int) -> list[Command]:
    """Return the `ip` and `tc` commands that create a rack's Linux bridge and its uplink, limited to `rate` each way.

    ARP is disabled on the bridge. Otherwise the bridge would answer for the head node and bypass the limited uplink.
    """
    up, down = f"up{rack}", f"down{rack}"
    return [
        ("ip", "link", "add", bridge_of(rack), "mtu", str(MTU), "type", "bridge"),
        ("ip", "link", "set", bridge_of(rack), "arp", "off", "up"),
        ("ip", "link", "add", up, "mtu", str(MTU), "type", "veth", "peer", "name", down, "mtu", str(MTU)),
        ("ip", "link", "set", up, "master", bridge_of(rack), "up"),
        ("ip", "link", "set", down, "master", CORE, "up"),
        shape(up, rate, lossless=plan.lossless),
        shape(down, rate, lossless=plan.lossless),
    ]


def bridge_of(rack: int, racks: int = 2) -> str:
    """Return the name of the Linux bridge that connects the hosts of `rack`, in a cluster with `racks` racks."""
    return f"rack{rack}" if racks > 1 else CORE


def port_commands(plan: Network, host: Host, pid: int) -> list[Command]:
    """Return the `ip` and `tc` commands that connect a host to the virtual switch and limit its incoming traffic.

    Run them in the switch's namespace. `pid` is the PID of the host's init process.
    """
    commands = _port(plan, host.port, bridge_of(host.rack, plan.racks), "eth0", host.address, host.rate, pid)
    if plan.front_rate:
        commands += _port(plan, f"{FRONT}-{host.name}", FRONT, "eth1", host.front, plan.front_rate, pid)
    return commands


def _port(plan: Network, port: str, bridge: str, device: str, address: str, rate: int, pid: int) -> list[Command]:
    return [
        ("ip", "link", "add", port, "mtu", str(MTU), "type", "veth",
         "peer", "name", device, "mtu", str(MTU), "address", hardware_address(address), "netns", str(pid)),
        shape(port, rate, lossless=plan.lossless),
        ("ip", "link", "set", port, "master", bridge, "up"),
    ]  # fmt: skip


def host_commands(plan: Network, host: Host) -> list[Command]:
    """Return the commands that configure a virtual host's interfaces, outgoing rate limit and TCP settings.

    Run them in the host's namespace.
    """
    ends = [("eth0", host.address, host.rate)] + [("eth1", host.front, rate) for rate in [plan.front_rate] if rate]
    links = [
        command
        for device, address, rate in ends
        for command in (
            ("ip", "address", "add", f"{address}/{PREFIX}", "dev", device),
            shape(device, rate, lossless=plan.lossless),
            ("ip", "link", "set", device, "up"),
        )
    ]
    if plan.latency:
        # A connection starts at its full window, and does not take a long queue for a loss.
        packets = str(2 * plan.window // MTU)
        tuning = "initcwnd", packets, "initrwnd", packets, "rto_min", "3s"
        links.append(("ip", "route", "add", f"10.77.{host.rack}.0/24", "via", HEAD_ADDRESS, *tuning))
    return [("ip", "link", "set", "lo", "up"), *links, _set_ipv4(_tcp_settings(plan))]


def _tcp_settings(plan: Network) -> dict[str, str]:
    settings = {"congestion_control": CONGESTION_CONTROL}
    if plan.lossless:
        receive = max(WINDOW, 4 * plan.window)  # a small buffer would close the window while it is still growing
        settings |= {"wmem": f"4096 {plan.window} {plan.window}", "rmem": f"4096 {receive} {receive}", **LOSSLESS_TCP}
    return {f"tcp_{name}": value for name, value in settings.items()}


def shape(device: str, rate: int, verb: str = "add", lossless: bool = False) -> Command:
    """Return the `tc` command that limits the outgoing traffic of `device` to `rate` bit/s with a token bucket.

    Pass `verb="change"` to modify an existing limit.
    """
    queue = ("limit", "1gb") if lossless else ("latency", "100ms")
    return ("tc", "qdisc", verb, "dev", device, "root", "tbf", "rate", f"{rate}bit", "burst", str(BUCKET), *queue)


def place(ranks: int, hosts: int, per_host: int | None = None) -> list[int]:
    """Distribute `ranks` ranks over `hosts` hosts, and return the number of ranks on each host.

    Hosts are filled in order with `per_host` ranks each. If `per_host` is None, the ranks are spread evenly.

    Raises:
        ValueError: If the ranks do not fit on the hosts.
    """
    if per_host is None:
        return [ranks // hosts + (i < ranks % hosts) for i in range(hosts)]
    if ranks > hosts * per_host:
        raise ValueError(f"{ranks} ranks do not fit on {hosts} hosts with {per_host} ranks each; raise --ppn")
    return [min(per_host, max(0, ranks - i * per_host)) for i in range(hosts)]
