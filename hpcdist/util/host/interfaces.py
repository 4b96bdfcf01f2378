"""Network interfaces and RDMA ports of this host: traffic counters, addresses, and the route to a file server.

Every rank calls `addresses` and `own_address` at start-up. They load psutil only if HPCDIST_INTERFACE is set.
"""

from __future__ import annotations

import ctypes
import fnmatch
import os
import re
import socket
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from hpcdist.util.host.placement import SYSFS, read_attribute

INTERFACE = "HPCDIST_INTERFACE"
LOOPBACK = "127.0.0.1"
WORDS = 4  # InfiniBand data counters count 4-byte words
PORTS = SYSFS / "class/infiniband"

INFINIBAND = "InfiniBand"
ROCE = "RoCE"
SOFT_ROCE = "Soft-RoCE"
EFA = "EFA"
OMNI_PATH = "Omni-Path"
SLINGSHOT = "Slingshot"
FABRIC_OF_DRIVER = {"efa": EFA, "hfi1": OMNI_PATH, "rxe": SOFT_ROCE}
FABRIC_OF_LINK_LAYER = {"InfiniBand": INFINIBAND, "Ethernet": ROCE}

# The files in a port's folder that count what it has sent and received, and the bytes per count (None for packets).
COUNTERS = (
    ("counters/port_xmit_data", "counters/port_rcv_data", WORDS),  # InfiniBand, RoCE and Omni-Path
    ("hw_counters/tx_bytes", "hw_counters/rx_bytes", 1),  # EFA
    ("telemetry/hni_sts_tx_ok_octets", "telemetry/hni_sts_rx_ok_octets", 1),  # Slingshot, as "count@time"
    ("hw_counters/sent_pkts", "hw_counters/rcvd_pkts", None),  # Soft-RoCE
)

QUANTITIES = ("sent", "received", "sent_packets", "received_packets")  # packets only where a port counts no bytes
Readings = dict[str, tuple[int, ...]]  # of `QUANTITIES`, by interface or port
Traffic = dict[str, dict[str, int]]  # the differences between two readings

_LUSTRE = re.compile(r"([\w.-]+)@(?:tcp|o2ib|kfi|gni|ptlf)\d*[:,]")  # 10.1.0.4@o2ib:10.1.0.5@o2ib:/scratch
_OTHERS = re.compile(r"(?:[\w.-]+@)?(?:\[(.+)\]|([\w.-]+)):/")  # nas:/home, me@[fe80::1]:/srv


class InterfaceError(ValueError):
    """HPCDIST_INTERFACE names no usable network interface of this host."""


class _SocketAddress(ctypes.Structure):
    """The first fields of Linux's `struct sockaddr_in`."""

    _fields_ = (("family", ctypes.c_ushort), ("port", ctypes.c_uint16), ("ipv4", ctypes.c_ubyte * 4))


class _InterfaceAddress(ctypes.Structure):
    """The first fields of `struct ifaddrs`."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.POINTER(_SocketAddress)),
    )


class Port(NamedTuple):
    """An active RDMA port.

    Attributes:
        name: Its device and number, such as "mlx5_0/1".
        fabric: The kind of network, such as "InfiniBand", or "RDMA" if that is unknown.
        rate: Its rate in bytes/s, or None if that is unknown.
        folder: Its folder in sysfs.
    """

    name: str
    fabric: str
    rate: float | None
    folder: Path

    @property
    def device(self) -> str:
        """The name of its device."""
        return self.name.partition("/")[0]

    @property
    def ucx_name(self) -> str:
        """Its name in UCX_NET_DEVICES."""
        return self.name.replace("/", ":")

    def counts(self) -> tuple[int, ...]:
        """Return its `QUANTITIES` since boot, or nothing if no counter can be read."""
        counts: tuple[int, ...] = ()
        for *files, unit in COUNTERS:
            with suppress(ValueError):
                sent, received = (int(read_attribute(self.folder / file).partition("@")[0]) for file in files)
                counts = (unit * sent, unit * received) if unit else (0, 0, sent, received)
            if any(counts):  # a driver may have the standard files without counting in them
                break
        return counts


def active_ports(sysfs: Path = SYSFS) -> list[Port]:
    """Return the RDMA ports whose links are up. MPI need not use them; see `hpcdist.mpi.network`."""
    return [*_verbs_ports(sysfs), *_slingshot_ports(sysfs)]


def _verbs_ports(sysfs: Path) -> Iterator[Port]:
    for folder in sorted((sysfs / PORTS.relative_to(SYSFS)).glob("*/ports/*")):
        if read_attribute(folder / "state").endswith("ACTIVE"):
            device = folder.parents[1]
            driver = os.path.basename(os.path.realpath(device / "device/driver"))
            fabrics = (
                kind for name, kind in FABRIC_OF_DRIVER.items() if driver == name or device.name.startswith(name)
            )
            fabric = next(fabrics, FABRIC_OF_LINK_LAYER.get(read_attribute(folder / "link_layer"), "RDMA"))
            rate = _rate(folder / "rate", 1e9)
            if "bond" in device.name:  # its port may report the rate of one member
                rate = _bond_rate(sysfs, folder) or rate
            yield Port(f"{device.name}/{folder.name}", fabric, rate, folder)


def _bond_rate(sysfs: Path, port: Path) -> float | None:
    interface = sysfs / "class/net" / read_attribute(port / "gid_attrs/ndevs/0")
    return _rate(interface / "master/speed", 1e6) or _rate(interface / "speed", 1e6)


def _slingshot_ports(sysfs: Path) -> Iterator[Port]:
    for device in sorted(sysfs.glob("class/cxi/*")):
        interface = min(device.glob("device/net/*"), default=None)
        if interface is None:
            yield Port(device.name, SLINGSHOT, None, device / "device")
        elif read_attribute(interface / "operstate") != "down":
            yield Port(device.name, SLINGSHOT, _rate(interface / "speed", 1e6), device / "device")


def _rate(path: Path, bits_per_unit: float) -> float | None:
    """Return the bytes/s of an attribute such as "200 Gb/sec (4X HDR)", or None unless that is positive."""
    number = re.match(r"\d+(\.\d+)?", read_attribute(path))
    return (float(number[0]) * bits_per_unit / 8 or None) if number else None


def fastest(ports: Sequence[Port]) -> list[Port]:
    """Return the ports of the highest rate, without those of RoCE if another fabric has the same rate."""
    speeds = {port: (port.rate or 0, port.fabric not in (ROCE, SOFT_ROCE)) for port in ports}
    return [port for port in ports if speeds[port] == max(speeds.values())]


def requested_ports() -> str:
    """Return this process's request for `permitted`."""
    return os.environ.get("UCX_NET_DEVICES", "")


def permitted(ports: Sequence[Port], requests: Iterable[str]) -> list[Port]:
    """Return the ports that any of some processes may use for RDMA, given their values of UCX_NET_DEVICES.

    A value that leaves no port excludes none: a library that uses RDMA all the same does not read the variable.
    """
    allowed: set[Port] = set()
    for request in set(requests):
        listed = set(request.removeprefix("^").split(","))
        named = {port for port in ports if listed & {port.ucx_name, port.device}}
        chosen = set(ports) - named if request.startswith("^") else named
        allowed.update(chosen or ports)
    return [port for port in ports if port in allowed]


def traffic() -> Readings:
    """Return the traffic since boot of each interface and RDMA port, except loopback."""
    import psutil

    totals: Readings = {}
    with suppress(OSError):  # a sandbox may have no /proc/net
        for name, counters in psutil.net_io_counters(pernic=True).items():
            totals[name] = counters.bytes_sent, counters.bytes_recv
    totals.pop("lo", None)
    for port in active_ports():  # RDMA bypasses the interfaces' counters
        if counts := port.counts():
            totals[port.name] = counts
    return totals


def since(before: Readings) -> Traffic:
    """Return the traffic since `before`, an earlier result of `traffic()`, without idle interfaces and ports."""
    deltas = {}
    for name, counts in traffic().items():
        pairs = zip_longest(counts, before.get(name, ()), fillvalue=0)
        delta = [max(0, new - old) for new, old in pairs]  # counters can be reset
        if any(delta):
            deltas[name] = dict(zip(QUANTITIES, delta, strict=False))
    return deltas


def matching(patterns: Collection[str]) -> set[str]:
    """Return the interfaces that `patterns` give by name, IP address or subnet."""
    import ipaddress

    import psutil

    subnets = []
    for pattern in patterns:
        with suppress(ValueError):
            subnets.append(ipaddress.ip_network(pattern, strict=False))
    matches = set()
    for name, ends in psutil.net_if_addrs().items():
        own = [ipaddress.ip_address(end.address) for end in ends if end.family in (socket.AF_INET, socket.AF_INET6)]
        if name in patterns or any(address in subnet for address in own for subnet in subnets):
            matches.add(name.partition(":")[0])  # "eth0:1" is a further address of eth0
    return matches


def names() -> list[str]:
    """Return the sorted names of all network interfaces."""
    import psutil

    return sorted(psutil.net_if_addrs())


def addresses() -> tuple[str, ...]:
    """Return the addresses of hpcdist's ports: that of HPCDIST_INTERFACE, or all IPv4 addresses except loopback."""
    if chosen := chosen_address():
        return (chosen,)
    return tuple(address for address in _ipv4_addresses() if not address.startswith("127."))


def _ipv4_addresses() -> Iterator[str]:
    """Yield the IPv4 addresses of all interfaces, from getifaddrs(3)."""
    libc, first = ctypes.CDLL(None, use_errno=True), ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)):
        raise OSError(ctypes.get_errno(), f"cannot list the network interfaces: {os.strerror(ctypes.get_errno())}")
    try:
        pointer = first.value
        while pointer:
            entry = _InterfaceAddress.from_address(pointer)
            if entry.address and entry.address.contents.family == socket.AF_INET:
                yield socket.inet_ntoa(bytes(entry.address.contents.ipv4))
            pointer = entry.next
    finally:
        libc.freeifaddrs(first)


def chosen_address() -> str:
    """Return the address of the interface that HPCDIST_INTERFACE names, or "" if that is not set.

    The variable lists names or shell patterns, such as "ib*,eth0", and the first that matches counts. An IPv6 address
    is used only if the interface has no IPv4 address.

    Raises:
        InterfaceError: If no interface matches that has an address other than a link-local IPv6 one.
    """
    if not (wanted := os.environ.get(INTERFACE, "")):
        return ""
    import psutil

    cards = psutil.net_if_addrs()
    for name in (name for pattern in wanted.split(",") for name in fnmatch.filter(sorted(cards), pattern.strip())):
        for family in (socket.AF_INET, socket.AF_INET6):
            for end in cards[name]:
                if end.family == family and not end.address.startswith("fe80:"):
                    return end.address
    raise InterfaceError(
        f"{INTERFACE}={wanted} matches no network interface with an IP address; choose from {', '.join(sorted(cards))}"
    )


def family_of(address: str) -> socket.AddressFamily:
    """Return the address family of an IP address; IPv4 for "", which stands for all interfaces."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def own_address(on_one_host: bool) -> str:
    """Return the address to bind: that of HPCDIST_INTERFACE, else loopback if all peers are on this host, else ""."""
    return chosen_address() or (LOOPBACK if on_one_host else "")


def server_of(source: str) -> str:
    """Return the file server named in a mount source such as "nas:/home", or "" for a local file system.

    If the source lists several servers, the first is returned.
    """
    match = _LUSTRE.match(source) or _OTHERS.match(source)
    return next(filter(None, match.groups()), "") if match else ""


def interface_for_host(host: str) -> str:
    """Return the name of the interface that routes to `host`, or "" if it is unknown. Sends nothing to `host`."""
    import psutil

    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(address)
            own = probe.getsockname()[0]
    except OSError:
        return ""
    return next((name for name, ends in psutil.net_if_addrs().items() if own in {end.address for end in ends}), "")
