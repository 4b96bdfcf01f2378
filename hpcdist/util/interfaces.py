"""Network interfaces of this host: traffic counters, addresses, and the route to a file server.

Every rank calls `addresses` and `tcp_server` at start-up. They load psutil only if HPCDIST_INTERFACE is set.
"""

from __future__ import annotations

import ctypes
import fnmatch
import os
import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

INTERFACE = "HPCDIST_INTERFACE"
WORDS = 4  # InfiniBand data counters count 4-byte words
PORTS = Path("/sys/class/infiniband")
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


def traffic() -> dict[str, tuple[int, int]]:
    """Return the bytes (sent, received) since boot for each interface and InfiniBand port, except loopback."""
    import psutil

    totals = {
        name: (counters.bytes_sent, counters.bytes_recv)
        for name, counters in psutil.net_io_counters(pernic=True).items()
    }
    totals.pop("lo", None)
    for port in sorted(PORTS.glob("*/ports/*")):  # RDMA bypasses the kernel's interface counters
        with suppress(OSError, ValueError):
            sent, received = (
                int((port / "counters" / f"port_{direction}_data").read_text()) for direction in ("xmit", "rcv")
            )
            totals[f"{port.parents[1].name}/{port.name}"] = WORDS * sent, WORDS * received
    return totals


def since(before: dict[str, tuple[int, int]]) -> dict[str, dict[str, int]]:
    """Return the bytes (sent, received) per network interface since `before`, an earlier result of `traffic()`.

    Idle interfaces are omitted.
    """
    deltas = {}
    for name, now in traffic().items():
        sent, received = (new - old for new, old in zip(now, before.get(name, (0, 0)), strict=True))
        if sent or received:
            deltas[name] = {"sent": sent, "received": received}
    return deltas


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


def tcp_server() -> socket.socket:
    """Return a socket that listens on an ephemeral port of HPCDIST_INTERFACE, or of all IPv4 interfaces."""
    address = chosen_address()
    return socket.create_server((address, 0), family=family_of(address), backlog=socket.SOMAXCONN)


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
