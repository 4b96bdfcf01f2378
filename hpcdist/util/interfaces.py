"""The machine's network interfaces: what went through each, and which one leads to a file server."""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from pathlib import Path

import psutil

WORDS = 4  # bytes, in which InfiniBand counts
PORTS = Path("/sys/class/infiniband")
_LUSTRE = re.compile(r"([\w.-]+)@(?:tcp|o2ib|kfi|gni|ptlf)\d*[:,]")  # 10.1.0.4@o2ib:10.1.0.5@o2ib:/scratch
_OTHERS = re.compile(r"(?:[\w.-]+@)?(?:\[(.+)\]|([\w.-]+)):/")  # nas:/home, me@[fe80::1]:/srv


def traffic() -> dict[str, tuple[int, int]]:
    """Interface -> bytes (sent, received) since the machine started, without what stayed on it."""
    found = {name: (each.bytes_sent, each.bytes_recv) for name, each in psutil.net_io_counters(pernic=True).items()}
    found.pop("lo", None)
    for port in sorted(PORTS.glob("*/ports/*")):  # which the system does not count, as it does not see the messages
        with suppress(OSError, ValueError):
            sent, received = (int((port / "counters" / f"port_{way}_data").read_text()) for way in ("xmit", "rcv"))
            found[f"{port.parents[1].name}/{port.name}"] = WORDS * sent, WORDS * received
    return found


def since(before: dict[str, tuple[int, int]]) -> dict[str, dict[str, int]]:
    """The same since then, of those through which anything went."""
    found = {}
    for name, now in traffic().items():
        sent, received = (new - old for new, old in zip(now, before.get(name, (0, 0)), strict=True))
        if sent or received:
            found[name] = {"sent": sent, "received": received}
    return found


def names() -> list[str]:
    """Of all interfaces."""
    return sorted(psutil.net_if_addrs())


def addresses() -> tuple[str, ...]:
    """The IPv4 addresses by which other hosts may reach this one."""
    ends = (end.address for card in psutil.net_if_addrs().values() for end in card if end.family == socket.AF_INET)
    return tuple(each for each in ends if not each.startswith("127."))


def server_of(source: str) -> str:
    """The server that a file system is mounted from, "" for one of this machine.

    Of several that serve one file system it is the first.
    """
    found = _LUSTRE.match(source) or _OTHERS.match(source)
    return next(filter(None, found.groups()), "") if found else ""


def leading_to(host: str) -> str:
    """The interface by which messages go to a host, "" if that cannot be said. Nothing is sent."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(address)
            own = probe.getsockname()[0]
    except OSError:
        return ""
    return next((name for name, ends in psutil.net_if_addrs().items() if own in {end.address for end in ends}), "")
