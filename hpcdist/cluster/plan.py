"""What a virtual cluster consists of, as data, and the commands that build its network. Nothing is run here."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

HEAD = "head"  # the name by which launchers and hosts know the machine that mpirun runs on
HEAD_ADDRESS = "10.77.255.254"
PREFIX = 16  # one subnet, so that MPI takes every pair of hosts as neighbours
CORE = "core"
FRONT, FRONT_NET = "front", "10.78."  # a second network: its bridge, and how its addresses begin
MTU = 9000
MOST_HOSTS = 200

# A bucket holds several of the frames that an interface is handed in one piece (up to 64 KiB); with a smaller one the
# link reaches two thirds of its rate.
BUCKET = 256 << 10  # bytes

# What a connection may have under way [bytes]. Linux's default fills the queue of a slow link until it drops packets,
# and lets a rank run whole steps ahead of its link: the same all-reduce then takes now 0.7 s and now 1.0.
WINDOW, LOSSLESS_WINDOW = 4 << 20, 256 << 10

# BBR, the default of some machines, looks for the rate of a link anew whenever ranks change partners, and an all-reduce
# took up to 1.4 times as long. Reno fills the link at once; cubic may not be chosen in a namespace.
CONGESTION_CONTROL = "reno"

LOSSLESS_TCP = {
    "wmem": f"4096 {LOSSLESS_WINDOW} {LOSSLESS_WINDOW}",
    "rmem": f"4096 {WINDOW} {WINDOW}",  # while a small receive buffer is still growing, the window closes
    "early_retrans": "0",  # tail loss probes take packets for lost that only wait in a queue, hundreds in a call
    "slow_start_after_idle": "0",
}

Command = tuple[str, ...]

_RATE = re.compile(r"(\d+(?:\.\d+)?)\s*([kmg]?)bit", re.IGNORECASE)
_FACTOR = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9}


@dataclass(frozen=True)
class Host:
    """A host: its name, IPv4 address, rack (from 1) and the rate of its link each way [bit/s]."""

    name: str
    address: str
    rack: int
    rate: int

    @property
    def port(self) -> str:
        """The switch's end of the host's link."""
        return f"port-{self.name}"

    @property
    def front(self) -> str:
        """Its address on the second network, if there is one."""
        return on_front(self.address)


@dataclass(frozen=True)
class Network:
    """Hosts in racks.

    Attributes:
        hosts: All of them.
        racks: How many.
        rack_rate: Of the link from a rack to the core, if there are several [bit/s].
        front_rate: Of each host's link to a second network, if there is one [bit/s].
        folder: Of this machine, which hosts mount over each network, if there is one.
        lossless: Whether connections have little under way and queues hold all of it, as on InfiniBand.
    """

    hosts: tuple[Host, ...]
    racks: int = 1
    rack_rate: int | None = None
    front_rate: int | None = None
    folder: str = ""
    lossless: bool = False

    @property
    def window(self) -> int:
        """Bytes that a connection may have under way."""
        return LOSSLESS_WINDOW if self.lossless else WINDOW

    def host(self, name: str) -> Host:
        """The host of that name.

        Raises: ValueError if there is none.
        """
        for host in self.hosts:
            if host.name == name:
                return host
        raise ValueError(f"there is no host {name!r}; the hosts are {self.hosts[0].name} to {self.hosts[-1].name}")


@dataclass(frozen=True)
class Equipment:
    """What Slurm is told that every host has: cores, which the machine need not have, and GPUs, which are none."""

    cores: int = 4
    gpus: int = 0


def parse_rate(text: str) -> int:
    """Bits per second written as `text`: "200mbit", "1gbit", "2.5 Gbit"; prefixes are powers of 1000.

    Raises: ValueError if `text` is no rate, or none of at least 1 kbit/s.
    """
    match = _RATE.fullmatch(text.strip())
    if not match:
        raise ValueError(f"{text!r} is no rate in bits per second; write for example 200mbit or 1gbit")
    bits = round(float(match[1]) * _FACTOR[match[2].lower()])
    if bits < 1000:
        raise ValueError(f"{text!r} is too slow for a link; the least is 1kbit")
    return bits


def format_rate(bits: int) -> str:
    """Write a rate as `parse_rate` reads it: 200000000 -> "200mbit"."""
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
    """Lay out a cluster: hosts n1, n2, ... in racks of equal size, or nearly so.

    Args:
        hosts: how many, 1 to 200.
        rate: of every host's link, each way [bit/s].
        racks: how many; neighbours share one.
        rack_rate: of the link between a rack and the core [bit/s]; needed with more than one rack.
        slow: host name -> its own rate [bit/s].
        front_rate: of every host's link to a second network, if there is to be one [bit/s].
        folder: of this machine, for hosts to mount.
        lossless: see `Network`.

    Raises: ValueError if that makes no cluster.
    """
    if not 1 <= hosts <= MOST_HOSTS:
        raise ValueError(f"a cluster has 1 to {MOST_HOSTS} hosts, not {hosts}")
    if not 1 <= racks <= hosts:
        raise ValueError(f"{hosts} hosts cannot be spread over {racks} racks")
    if (racks > 1) != (rack_rate is not None):
        raise ValueError("several racks need a rate for the links between them, and only they: --racks and --rack-rate")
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


def on_front(address: str) -> str:
    """What an address of the first network is on the second one."""
    return FRONT_NET + address.split(".", 2)[2]


def hardware_address(address: str) -> str:
    """An interface's, made of its IPv4 address, so that peers still know a host that was started again."""
    return ":".join(["02", "00", *(f"{int(part):02x}" for part in address.split("."))])


def hosts_file(plan: Network) -> str:
    """The cluster's /etc/hosts."""
    known = {HEAD_ADDRESS: HEAD, **{host.address: host.name for host in plan.hosts}}
    if plan.front_rate:
        known |= {on_front(address): f"{name}-{FRONT}" for address, name in known.items()}
    return "".join(f"{address} {name}\n" for address, name in {"127.0.0.1": "localhost", **known}.items())


def switch_commands(plan: Network) -> list[Command]:
    """Inside the switch: the bridges, and the links between racks. The head is the core bridge's own interface.

    A bridge takes the hardware address of one of its ports, and changes it with them, unless it was given one.
    """
    commands = [
        ("ip", "link", "set", "lo", "up"),
        ("ip", "link", "add", CORE, "mtu", str(MTU), "address", hardware_address(HEAD_ADDRESS), "type", "bridge"),
        ("ip", "address", "add", f"{HEAD_ADDRESS}/{PREFIX}", "dev", CORE),
        ("ip", "link", "set", CORE, "up"),
    ]
    if plan.racks > 1 and plan.rack_rate:
        for rack in range(1, plan.racks + 1):
            commands += _rack(plan, rack, plan.rack_rate)
    if plan.front_rate:
        address = on_front(HEAD_ADDRESS)
        commands += [
            ("ip", "link", "add", FRONT, "mtu", str(MTU), "address", hardware_address(address), "type", "bridge"),
            ("ip", "address", "add", f"{address}/{PREFIX}", "dev", FRONT),
            ("ip", "link", "set", FRONT, "up"),
        ]
    return commands


def _rack(plan: Network, rack: int, rate: int) -> list[Command]:
    """A bridge for the rack, and a link from it up to the core that is limited both ways.

    The bridge does not ask or answer for addresses itself, or it would do so for the head, past the limited link.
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
    """The bridge that the hosts of a rack are plugged into."""
    return f"rack{rack}" if racks > 1 else CORE


def port_commands(plan: Network, host: Host, pid: int) -> list[Command]:
    """Inside the switch: links to the host whose first process is `pid`; what the host receives is limited here."""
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
    """Inside the host: its ends of the links; what the host sends is limited here."""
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
    settings = {"congestion_control": CONGESTION_CONTROL} | (LOSSLESS_TCP if plan.lossless else {})
    control = " && ".join(f"echo {value} > /proc/sys/net/ipv4/tcp_{name}" for name, value in settings.items())
    return [("ip", "link", "set", "lo", "up"), *links, ("sh", "-c", control)]


def shape(device: str, rate: int, verb: str = "add", lossless: bool = False) -> Command:
    """Limit what leaves through `device` to `rate` [bit/s] by a token bucket; "change" one that is there."""
    queue = ("limit", "1gb") if lossless else ("latency", "100ms")
    return ("tc", "qdisc", verb, "dev", device, "root", "tbf", "rate", f"{rate}bit", "burst", str(BUCKET), *queue)


def place(ranks: int, hosts: int, per_host: int | None = None) -> list[int]:
    """How many ranks each host gets, in order: `per_host` each until none are left, or else all hosts alike.

    Raises: ValueError if they do not fit.
    """
    if per_host is None:
        return [ranks // hosts + (i < ranks % hosts) for i in range(hosts)]
    if ranks > hosts * per_host:
        raise ValueError(f"{ranks} ranks need more than {hosts} hosts with {per_host} ranks each")
    return [min(per_host, max(0, ranks - i * per_host)) for i in range(hosts)]
