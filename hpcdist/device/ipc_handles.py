"""Identify device allocations across processes, and track the CUDA IPC mappings of this process."""

from __future__ import annotations

import os
import struct
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from weakref import WeakValueDictionary

_HEADER = struct.Struct("<16sQQQ64s")

# The devices whose pool MPI may have sent from. MPI keeps a peer's block mapped after it is freed. CUDA gives its
# address to a later block, and then refuses to map that one for hpcdist.
SEEN_BY_MPI: set[str] = set()  # by identity


class NoPeerAccessError(RuntimeError):
    """The driver reports that one device cannot access the memory of another."""


class AlreadyMappedError(NoPeerAccessError):
    """A peer's new memory cannot be mapped, because the MPI library still maps freed memory at its address."""

    CAUSE = "this process still maps memory that was freed at the same address, as CUDA-aware MPI libraries do"


@dataclass(frozen=True)
class Share:
    """A small, serializable handle with which another process on the same host can map a device buffer.

    Attributes:
        allocation: Identifier of the enclosing allocation, unique during the allocation's lifetime.
        offset: Offset of the buffer in the allocation, in bytes.
        nbytes: Size of the buffer in bytes.
    """

    allocation: bytes
    offset: int
    nbytes: int


@cache
def token(process: int) -> bytes:
    """Return a random identifier for the process with this PID. PIDs alone are not unique across containers."""
    return os.urandom(16)


@dataclass(frozen=True)
class IpcAllocation:
    """A CUDA IPC handle, with the metadata that identifies its allocation uniquely on this host.

    Attributes:
        process: Random identifier of the owning process.
        number: CUDA buffer ID of the allocation in the owning process.
        base: Start address in the owning process.
        nbytes: Size of the allocation in bytes.
        handle: The 64-byte CUDA IPC memory handle.
        device: Identity of the GPU that holds the allocation.
    """

    process: bytes
    number: int
    base: int
    nbytes: int
    handle: bytes
    device: str

    def pack(self) -> bytes:
        """Serialize the handle and its metadata to bytes."""
        head = _HEADER.pack(self.process, self.number, self.base, self.nbytes, self.handle)
        return head + self.device.encode()

    @classmethod
    def unpack(cls, data: bytes) -> IpcAllocation:
        """Deserialize the output of `pack`. Raises `ValueError` if `data` is too short."""
        if len(data) < _HEADER.size:
            raise ValueError(f"a packed IPC handle must have at least {_HEADER.size} bytes, got {len(data)}")
        process, number, base, nbytes, handle = _HEADER.unpack_from(data)
        return cls(process, number, base, nbytes, handle, data[_HEADER.size :].decode())

    @property
    def own(self) -> bool:
        """Whether the allocation belongs to this process. CUDA cannot open a handle in the process that created it."""
        return self.process == token(os.getpid())

    def replaces(self, other: IpcAllocation) -> bool:
        """Return whether this allocation reuses addresses of `other`, an older allocation of the same process and GPU.

        If so, `other` has been freed and its mapping is stale.
        """
        apart = self.base + self.nbytes <= other.base or other.base + other.nbytes <= self.base
        return (self.process, self.device) == (other.process, other.device) and not apart


class Mapping:
    """An open CUDA IPC mapping, which is closed when this object is garbage-collected.

    Attributes:
        address: Start address of the mapping in this process.
    """

    def __init__(self, address: int, close: Callable[[int], None]) -> None:
        """Wrap the mapping at `address`; `close(address)` must unmap it."""
        self.address = address
        self.close = weakref.finalize(self, close, address)  # runs at most once, explicitly or on collection
        self.close.atexit = False  # process exit unmaps everything, and CUDA may already be shut down


class MappingCache:
    """Cache of this process's open CUDA IPC mappings, which ensures that each allocation is mapped only once."""

    def __init__(self, open_: Callable[[IpcAllocation], int], close: Callable[[int], None]) -> None:
        """Create the cache. `open_` maps an allocation and returns its address; `close` unmaps an address."""
        self._open, self._close = open_, close
        self._mappings: WeakValueDictionary[IpcAllocation, Mapping] = WeakValueDictionary()

    def mapping(self, allocation: IpcAllocation) -> Mapping:
        """Return this process's CUDA IPC mapping of `allocation`, and open it if necessary.

        Before opening, this closes the mappings of freed allocations that had the same addresses.
        """
        opened = self._mappings.get(allocation)
        if opened is None:
            self._close_replaced(allocation)
            opened = self._mappings[allocation] = Mapping(self._open(allocation), self._close)
        return opened

    def _close_replaced(self, allocation: IpcAllocation) -> None:
        for other, mapping in list(self._mappings.items()):
            if allocation.replaces(other):
                mapping.close()

    def close(self) -> None:
        """Unmap all device memory that was mapped through this cache."""
        for mapping in list(self._mappings.values()):
            mapping.close()
        self._mappings.clear()
