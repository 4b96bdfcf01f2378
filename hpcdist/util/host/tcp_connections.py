"""Ask the kernel what the TCP connections of this process have received, including those of the MPI library."""

from __future__ import annotations

import ctypes
import os
import socket
import struct
from collections.abc import Callable
from typing import NamedTuple

DESCRIPTORS = "/proc/self/fd"
BYTES_RECEIVED = struct.Struct("=128xQ")  # in `struct tcp_info` of linux/tcp.h

# A `socket.socket` around a descriptor of the MPI library could close it, or change its blocking mode.
_LIBC = ctypes.CDLL(None)


class Connection(NamedTuple):
    """A TCP connection, as seen from its local end."""

    local_address: str
    local_port: int
    remote_port: int


def received_bytes() -> dict[Connection, int]:
    """Return the bytes that each open connection has received. The result is empty if the kernel does not tell."""
    received = {}
    for descriptor in map(int, os.listdir(DESCRIPTORS) if os.access(DESCRIPTORS, os.R_OK) else ()):
        info = _query(_LIBC.getsockopt, descriptor, socket.IPPROTO_TCP, socket.TCP_INFO)
        if len(info) < BYTES_RECEIVED.size:
            continue
        local = _query(_LIBC.getsockname, descriptor)
        remote = _query(_LIBC.getpeername, descriptor)
        if local and remote:
            connection = Connection(_address(local), _port(local), _port(remote))
            (received[connection],) = BYTES_RECEIVED.unpack_from(info)
    return received


def _query(function: Callable[..., int], *arguments: int) -> bytes:
    """Return the structure that a socket function fills in, or nothing if the function fails."""
    buffer = ctypes.create_string_buffer(BYTES_RECEIVED.size)
    length = ctypes.c_uint32(len(buffer))
    failed = function(*arguments, buffer, ctypes.byref(length))
    return b"" if failed else buffer.raw[: length.value]


def _port(sockaddr: bytes) -> int:
    return int.from_bytes(sockaddr[2:4], "big")


def _address(sockaddr: bytes) -> str:
    (family,) = struct.unpack_from("=H", sockaddr)
    if family == socket.AF_INET6:
        return socket.inet_ntop(family, sockaddr[8:24]).removeprefix("::ffff:")
    return socket.inet_ntoa(sockaddr[4:8])
