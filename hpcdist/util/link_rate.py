"""Ask the kernel how fast a host's network interfaces can send."""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress

import psutil

# From linux/netlink.h, linux/rtnetlink.h and linux/pkt_sched.h.
NEW_QDISC, GET_QDISC = 36, 38
DUMP_REQUEST = 0x301
KIND, OPTIONS = 1, 2
TBF_PARAMETERS, TBF_RATE64 = 1, 4
HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence number, port
QDISC = struct.Struct("=4xiIII")  # interface, handle, parent, reference count


def link_rate(included: Collection[str] = ()) -> float | None:
    """Return the rate in bytes/s of the fastest interface, or None if none reports one, as on many virtual machines.

    An interface's rate is its speed, or that of its token bucket (`tc-tbf`) if that is lower.

    Args:
        included: The names or subnets of the interfaces that MPI uses. Only names narrow the choice.
    """
    speeds = {name: each.speed * 1e6 / 8 for name, each in psutil.net_if_stats().items() if each.isup and name != "lo"}
    buckets = {}
    with suppress(OSError):  # a sandbox may have no netlink
        buckets = dict(_token_buckets())
    names = speeds.keys() & set(included) or speeds.keys()
    rates = (min(filter(None, (speeds[name], buckets.get(name))), default=0) for name in names)
    return max(rates, default=0) or None


def _token_buckets() -> Iterator[tuple[str, int]]:
    """Yield the interface and the rate in bytes/s of each token bucket filter."""
    for message in _queueing_disciplines():
        attributes = _attributes(message[QDISC.size :])
        if attributes.get(KIND) == b"tbf\0":
            options = _attributes(attributes[OPTIONS])
            rate = options.get(TBF_RATE64) or options[TBF_PARAMETERS][8:12]
            yield (
                socket.if_indextoname(QDISC.unpack_from(message)[0]),
                struct.unpack("=Q" if rate[4:] else "=I", rate)[0],
            )


def _queueing_disciplines() -> Iterator[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.settimeout(1)
        kernel.send(HEADER.pack(HEADER.size + QDISC.size, GET_QDISC, DUMP_REQUEST, 1, 0) + bytes(QDISC.size))
        while reply := kernel.recv(1 << 16):
            while reply:
                length, kind, *_ = HEADER.unpack_from(reply)
                if kind != NEW_QDISC:
                    return
                yield reply[HEADER.size : length]
                reply = reply[_aligned(length) :]


def _attributes(data: bytes) -> dict[int, bytes]:
    attributes = {}
    while data:
        length, kind = struct.unpack_from("=HH", data)
        attributes[kind & 0x3FFF] = data[4:length]  # the highest bits are flags
        data = data[_aligned(length) :]
    return attributes


def _aligned(length: int) -> int:
    return (length + 3) & ~3
