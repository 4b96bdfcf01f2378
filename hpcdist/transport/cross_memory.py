"""Test whether this process may read the memory of other ranks with Linux's cross-memory attach (`process_vm_readv`).

Containers and Yama's ptrace scope can forbid it. hpcdist never changes these permissions.

Collectives that only move data read large parts in this way: between cores without a common L3 cache, two copies
through shared memory are slower than MPI's single copy.
"""

from __future__ import annotations

import ctypes
import os
from typing import Any, NamedTuple

_TOKEN = ctypes.c_uint64(int.from_bytes(os.urandom(8)))


class Probe(NamedTuple):
    """A process ID, an address in that process, and the random number that is stored there.

    The number exposes a process ID that belongs to another PID namespace.
    """

    process: int
    address: int
    token: int


def own_probe() -> Probe:
    """Return the probe with which other ranks test their access to this process."""
    return Probe(os.getpid(), ctypes.addressof(_TOKEN), _TOKEN.value)


def can_read(probe: Probe) -> bool:
    """Return whether this process can read the memory of the process that made `probe`."""
    read: Any = getattr(ctypes.CDLL(None), "process_vm_readv", None)
    if read is None:
        return False
    read.restype, read.argtypes = ctypes.c_ssize_t, [ctypes.c_size_t] * 6
    value, vector = ctypes.c_uint64(), ctypes.c_size_t * 2
    local, remote = vector(ctypes.addressof(value), 8), vector(probe.address, 8)
    nbytes = read(probe.process, ctypes.addressof(local), 1, ctypes.addressof(remote), 1, 0)
    return nbytes == 8 and value.value == probe.token
