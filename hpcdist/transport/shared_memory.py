"""Arrays in node-local shared memory, backed by MPI shared windows, and the lifetime of those windows.

Freeing a window is collective, but each rank garbage-collects its arrays at a different time. An unreferenced window is
therefore freed later, when its communicator next allocates or releases shared memory, or is freed itself. A window that
is still referenced when the communicator is freed remains until the process exits.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import secrets
import socket
import weakref
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.device.buffers import address_of
from hpcdist.mpi.collective_errors import format_ranks, raise_together
from hpcdist.mpi.quirks import without_ucx_complaint
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util.cgroups import available_memory
from hpcdist.util.sizes import format_bytes

BACKING = "OMPI_MCA_osc_sm_backing_directory"
LINE = 128  # bytes per flag: two cache lines, because CPUs prefetch them in pairs
SLOTS = 512  # flags per page
MPI_OVERHEAD_PER_RANK = 128  # upper bound on Open MPI's overhead in bytes per rank, for up to 800 ranks per node
NO_SHARED_BUFFERS = "no rank's result buffer was allocated with hpcdist.empty"
_POPULATE_WRITE = 23  # madvise flag (Linux 5.14+): pre-fault pages, and return an error instead of a later SIGBUS


class Place(NamedTuple):
    """The location of an array in shared memory: allocation ID and byte offset.

    It is equal on all ranks that take the same slice of the same collective allocation.
    """

    token: int
    offset: int  # bytes


class Window:
    """One MPI shared-memory window, with an equally sized segment for each rank of the node."""

    def __init__(self, home: SharedMemoryPool, nbytes: int) -> None:
        self.home, self.nbytes, self.token = home, nbytes, -1
        with without_ucx_complaint():
            self.window = MPI.Win.Allocate_shared(nbytes, 1, comm=home.node)
        self.window.Lock_all(MPI.MODE_NOCHECK)  # Sync requires an open access epoch
        self.sync = self.window.Sync
        self.user: weakref.ref[Memory] | None = None

    def part(self, index: int) -> NDArray[np.uint8]:
        """Return the memory that node-local rank `index` owns in this MPI window. The view does not keep it alive."""
        memory: Any = self.window.Shared_query(index)[0]
        return np.frombuffer(memory, np.uint8)

    @property
    def used(self) -> bool:
        """Whether any array on this rank still references this MPI shared-memory window."""
        return self.user is not None and self.user() is not None

    def free(self) -> None:
        """Free the MPI window. Collective over the node."""
        self.window.Unlock_all()
        self.window.Free()


class Memory:
    """This rank's segment of an MPI shared-memory window.

    Every array in the segment references this object through its `base`, which shows whether the window is in use.
    """

    def __init__(self, window: Window) -> None:
        self.window = window
        self.address = address_of(window.part(window.home.node.rank))
        window.user = weakref.ref(self)

    @property
    def __array_interface__(self) -> dict[str, Any]:
        return {"data": (self.address, False), "shape": (self.window.nbytes,), "typestr": "|u1", "version": 3}


class SharedMemoryPool:
    """The MPI shared-memory windows, barrier flags and bounce buffers of one communicator."""

    def __init__(self, transport: MpiTransport) -> None:
        self.transport, self.node = transport, transport.node
        self.group = transport.comm.Get_group()
        self.windows: list[Window] = []
        self._pages: list[NDArray[np.uint8]] = []  # pages of flags, indexed by plan tag
        self._bounce_buffers: dict[int, NDArray[np.uint8]] = {}  # by buffer ID

    def flag(self, tag: int) -> NDArray[np.uint8]:
        """Return the shared memory that holds this rank's barrier counter for the plan with message tag `tag`.

        The call is collective if more memory for counters must be allocated.
        """
        page, slot = divmod(tag, SLOTS)
        while len(self._pages) <= page:
            fresh = self.allocate(SLOTS * LINE, f"a page of {SLOTS} flags")
            fresh.fill(0)
            self.node.Barrier()
            self._pages.append(fresh)
        return self._pages[page][slot * LINE : (slot + 1) * LINE]

    def bounce_buffers(self, wanted: Mapping[int, int]) -> list[NDArray[np.uint8]]:
        """Return this rank's bounce buffers, given a mapping from buffer ID to minimum size in bytes.

        Collective if any buffer must be allocated. New buffers are zero-filled.
        """
        missing = {number: nbytes for number, nbytes in wanted.items() if not self._has(number, nbytes)}
        if missing:
            sizes = [_whole_pages(nbytes) for nbytes in missing.values()]
            memory, first = self.allocate(sum(sizes), "a bounce buffer", has_room=True), 0
            for number, nbytes in zip(missing, sizes, strict=True):
                self._bounce_buffers[number] = memory[first : first + nbytes]
                first += nbytes
        return [self._bounce_buffers[number] for number in wanted]

    def _has(self, number: int, nbytes: int) -> bool:
        return number in self._bounce_buffers and self._bounce_buffers[number].nbytes >= nbytes

    def forget_bounce_buffers(self, numbers: Iterable[int]) -> None:
        """Drop the references to the bounce buffers with the IDs `numbers`, so that their memory can be freed."""
        for number in numbers:
            self._bounce_buffers.pop(number, None)

    def no_bounce_buffers(self, wanted: Mapping[int, int]) -> str | None:
        """Return an error message if the `wanted` bounce buffers do not fit on this node, and None otherwise.

        Only the node's first rank checks; the other ranks always return None.
        """
        missing = sum(_whole_pages(nbytes) for number, nbytes in wanted.items() if not self._has(number, nbytes))
        return self._shortage(missing, "a bounce buffer") if missing else None

    def allocate(self, nbytes: int, what: str, has_room: bool = False) -> NDArray[np.uint8]:
        """Allocate zero-filled shared memory on every rank. Collective over the communicator.

        Args:
            nbytes: Bytes per rank; must be the same on all ranks.
            what: Description of the allocation, for error messages.
            has_room: Skip the free-space check, because all ranks know that it has already passed.

        Raises:
            AgreedError: On all ranks, if a node does not have enough shared memory.
        """
        if self.windows:
            self.collect()
        part = _whole_pages(nbytes)  # so that no page is shared between two segments
        if not has_room:
            raise_together(self.transport.exchange(self._shortage(part, what), "check free shared memory"))
        window, memory = self._window(part, what)
        self.windows.append(window)
        return np.asarray(memory)[:nbytes]

    def _shortage(self, nbytes: int, what: str) -> str | None:
        """On the node's first rank, return an error message if `nbytes` per rank do not fit; otherwise None."""
        return shortage(nbytes, self.node.size, directory(), what) if self.node.rank == 0 else None

    def _window(self, part: int, what: str) -> tuple[Window, Memory]:
        """Allocate an MPI shared window of `part` bytes per rank, or raise AgreedError on all ranks. Collective."""
        window = memory = failure = None
        try:
            window = Window(self, part)
            memory = Memory(window)
            if not _populate(memory):
                failure = f"another process took the shared memory for {what} during the allocation"
            else:
                np.asarray(memory)[: mmap.PAGESIZE].fill(0)
        except (MPI.Exception, OSError, MemoryError) as error:
            failure = f"MPI could not allocate shared memory for {what}: {type(error).__name__}: {error}"
        answers = self.transport.exchange((failure, secrets.randbits(62)), "allocate shared memory")
        problems = [answer[0] for answer in answers]
        if any(problems) and self.node.allreduce(window is not None, MPI.LAND) and window:
            window.free()
        raise_together(problems)
        window.token = answers[0][1]  # type: ignore[union-attr]  # None only after an error
        return window, memory  # type: ignore[return-value]

    def collect(self) -> int:
        """Free the MPI windows that no rank references; return the bytes freed per rank. Collective over the node."""
        used = np.array([window.used for window in self.windows], np.int8)
        self.node.Allreduce(MPI.IN_PLACE, used, MPI.MAX)
        gone = [window for window, by_any in zip(self.windows, used, strict=True) if not by_any]
        self.windows = [window for window, by_any in zip(self.windows, used, strict=True) if by_any]
        for window in gone:
            window.free()
        if gone:
            self.node.Barrier()  # the memory is released only after every rank has freed the window
        return sum(window.nbytes for window in gone)

    def free(self) -> None:
        """Release the pool when its communicator is freed. Collective over the node."""
        self._pages.clear()
        self._bounce_buffers.clear()
        self.collect()
        self.group.Free()

    def position(self, transport: MpiTransport) -> list[tuple[int, int]] | None:
        """Return (node number, rank within that node) for each rank of `transport`.

        Return None if one of these ranks is not in the communicator that owns this pool.
        """
        group = transport.comm.Get_group()
        ranks = group.Translate_ranks(list(range(transport.size)), self.group)
        group.Free()
        if MPI.UNDEFINED in ranks:
            return None
        nodes = self.transport.topology
        return [(nodes[rank], nodes[:rank].count(nodes[rank])) for rank in ranks]


def pool_of(transport: MpiTransport) -> SharedMemoryPool:
    """Return the shared-memory pool of a transport, creating it on first use. The first call is collective."""
    if transport.home is None:
        transport.home = SharedMemoryPool(transport)
    return transport.home


def memory_of(array: Any) -> Memory | None:
    """Return the segment of an MPI shared window that backs `array`, or None if the array is not in shared memory."""
    while isinstance(array, np.ndarray):
        array = array.base
    return array if isinstance(array, Memory) else None


def place_of(array: Any) -> Place | None:
    """Return the allocation and offset at which `array` starts, or None if it is not in shared memory."""
    memory = memory_of(array)
    if memory is None:
        return None
    return Place(memory.window.token, address_of(array) - memory.address)


def views(transport: MpiTransport, array: NDArray, ranks: Sequence[int]) -> list[NDArray]:
    """Return flat views of the same slice as `array` in the shared memory of each of `ranks` on this node.

    The views do not keep the shared memory alive.

    Raises:
        ValueError: `array` is not in shared memory, or a rank of `transport` is not part of the allocation.
    """
    memory, place = memory_of(array), place_of(array)
    positions = memory.window.home.position(transport) if memory else None
    if memory is None or place is None or positions is None:
        raise ValueError(
            "the array is not in memory that these ranks share; allocate it with hpcdist.empty on all of them"
        )
    parts = [memory.window.part(positions[rank][1]) for rank in ranks]
    return [part[place.offset : place.offset + array.nbytes].view(array.dtype) for part in parts]


def why_not_shared(
    transport: MpiTransport, array: NDArray, places: Sequence[Place | None], topology: Sequence[int]
) -> str | None:
    """Return the reason why the ranks cannot access each other's arrays directly, or None if they can.

    The result is the same on all ranks.

    Args:
        transport: The ranks of the collective.
        array: This rank's array.
        places: Location of each rank's array; None for an array that is not in shared memory.
        topology: The node of each rank, as assumed by the algorithm.
    """
    without = [rank for rank, place in enumerate(places) if place is None]
    if len(without) == len(places):
        return NO_SHARED_BUFFERS
    if without:
        return f"the result buffer of {format_ranks(without)} was not allocated with hpcdist.empty, unlike the others"
    if len({place.token for place in places if place}) > 1:
        return "the ranks' result buffers come from different hpcdist.empty calls"
    offsets = {place.offset: rank for rank, place in reversed(list(enumerate(places))) if place}
    if len(offsets) > 1:
        listing = ", ".join(
            f"rank {rank} at byte {offset}" for offset, rank in sorted(offsets.items(), key=lambda o: o[1])
        )
        return f"the ranks' result buffers start at different offsets in their shared arrays ({listing})"
    memory = memory_of(array)
    positions = memory.window.home.position(transport) if memory else None
    if positions is None:
        return "some ranks of the communicator did not take part in allocating the shared array"
    hosts: dict[int, set[int]] = {}
    for node, (host, _) in zip(topology, positions, strict=True):
        hosts.setdefault(node, set()).add(host)
    if any(len(found) > 1 for found in hosts.values()):
        return "the topology assigns ranks that do not share memory to the same node"
    return None


# --- free space ---


def _whole_pages(nbytes: int) -> int:
    return -(-max(1, nbytes) // mmap.PAGESIZE) * mmap.PAGESIZE


def directory() -> Path:
    """Return the mount point that backs MPI shared memory: /dev/shm, unless Open MPI is configured to use another."""
    folder = Path(os.environ.get(BACKING, "/dev/shm"))
    return next((each for each in (folder, *folder.parents) if each.is_mount()), folder) if folder.is_dir() else folder


def free_memory(where: Path) -> tuple[int, int]:
    """Return (free bytes in `where`, available bytes of host memory). A missing directory imposes no limit."""
    available = available_memory()
    if not where.is_dir():
        return available, available
    stat = os.statvfs(where)
    return stat.f_bavail * stat.f_frsize, available


def needed_for(part: int, ranks: int) -> int:
    """Return the free bytes needed to allocate an MPI shared window with `part` bytes for each of `ranks` ranks.

    Open MPI adds one page plus a few bytes per rank, and requires a further 5% to be free. It reports a shortage only
    to the node's first rank while the other ranks hang, so the space must be checked in advance.
    """
    asked = (part + MPI_OVERHEAD_PER_RANK) * ranks + mmap.PAGESIZE
    return asked + -(-asked // 20) + mmap.PAGESIZE


def shortage(part: int, ranks: int, where: Path, what: str) -> str | None:
    """Return an error message if `part` bytes for each of `ranks` ranks do not fit in file system `where`, else None.

    Without this check, writing to overcommitted shared memory would raise SIGBUS.
    """
    free, available = free_memory(where)
    needed = needed_for(part, ranks)
    if needed <= min(free, available):
        return None
    found = f"{where} has {format_bytes(free)} free" if free <= available else f"{format_bytes(available)} is available"
    return (
        f"{what} takes {format_bytes(part)} for each of {ranks} ranks on {socket.gethostname()}. With MPI's overhead "
        f"this needs {format_bytes(needed)} of shared memory, but {found}. Start fewer ranks per node, enlarge the "
        f"file system (mount -o remount,size=90% {where}; in a container: docker run --shm-size=8g), or do not use "
        "shared memory"
    )


def _populate(memory: Memory) -> bool:
    """Pre-fault this rank's shared memory, which places its pages on the local NUMA node. Return whether it worked."""
    libc = ctypes.CDLL(None, use_errno=True)
    address, length = ctypes.c_void_p(memory.address), ctypes.c_size_t(memory.window.nbytes)
    if libc.madvise(address, length, _POPULATE_WRITE) == 0:
        return True
    if ctypes.get_errno() != 22:  # EINVAL means an older kernel: rely on the earlier free-space check
        return False
    np.asarray(memory).fill(0)
    return True
