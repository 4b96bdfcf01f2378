"""Ask the kernel how fast a host's network interfaces can send."""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress

import psutil

# From linux/netlink.h, linux/rtnetlink.h and linux/pkt_sched.h.
NEW_QDISC, GET_QDISC = 36, 38
DUMP_REQUEST = 0x301
KIND, OPTIONS = 1, 2
TBF_PARAMETERS, TBF_RATE64 = 1, 4
HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence number, port
QDISC = struct.Struct("=4xiIII")  # interface, handle, parent, reference count


def interface_rates(only_shaped: bool = False) -> dict[str, float]:
    """Return the rate in bytes/s of each interface that is up and has one. Many virtual machines report none.

    An interface's rate is its speed, or that of its token bucket (`tc-tbf`) if that is lower.

    Args:
        only_shaped: Whether to ignore the speeds, which mean nothing on virtual hosts.
    """
    buckets = {}
    with suppress(OSError):  # a sandbox may have no netlink
        buckets = dict(_token_buckets())
    rates = {}
    for name, status in psutil.net_if_stats().items():
        speed = 0 if only_shaped else status.speed * 1e6 / 8
        limits = [limit for limit in (speed, buckets.get(name)) if limit]
        if limits and status.isup and name != "lo":
            rates[name] = min(limits)
    return rates


def _token_buckets() -> Iterator[tuple[str, int]]:
    """Yield the interface and the rate in bytes/s of each token bucket filter."""
    for message in _queueing_disciplines():
        attributes = _attributes(message[QDISC.size :])
        if attributes.get(KIND) == b"tbf\0":
            options = _attributes(attributes[OPTIONS])
            rate = options.get(TBF_RATE64) or options[TBF_PARAMETERS][8:12]
            yield socket.if_indextoname(QDISC.unpack_from(message)[0]), int.from_bytes(rate, sys.byteorder)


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
