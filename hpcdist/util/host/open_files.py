"""The limit on a process's open files."""

from __future__ import annotations

import resource

SOCKETS_PER_PEER = 4  # MPI over TCP connects on each of two networks, and two ranks may do so at the same time
OTHER_FILES = 256  # of Python, MPI and the program

_sockets = 0  # that MPI may open at any time


def reserve_sockets(ranks: int) -> None:
    """Make room for connections to all other `ranks`, which the root of a gather opens if MPI uses TCP."""
    global _sockets
    if (needed := SOCKETS_PER_PEER * (ranks - 1)) > _sockets:
        _sockets = needed
        allow_open_files(OTHER_FILES)


def allow_open_files(wanted: int) -> int:
    """Raise the soft limit toward `wanted` plus the reserved sockets. Return `wanted`, or a lower hard limit."""
    total = wanted + _sockets
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, hard = (total if each == resource.RLIM_INFINITY else each for each in limits)
    if soft < min(total, hard):
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(total, hard), limits[1]))
    return min(wanted, hard)
