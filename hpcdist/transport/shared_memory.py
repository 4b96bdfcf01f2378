"""Arrays in node-local shared memory, and the pool that holds a communicator's allocations.

Each rank garbage-collects its arrays at a different time. An allocation that no rank references is dropped when its
communicator next allocates or releases shared memory. Freeing the communicator drops all of them without waiting for
other ranks, and an array that is still referenced then keeps its own memory mapped.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import count
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.buffers import address_of
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import format_ranks, raise_together
from hpcdist.transport.members import Members
from hpcdist.transport.node_memory import SharedBlock, share, whole_pages
from hpcdist.util.sizes import format_bytes

LINE = 128  # bytes per plan for flags: two cache lines
SLOTS = 512  # flags per page
BOUNCE_BUDGET = 64 << 20  # bytes per process
NO_SHARED_BUFFERS = "no rank's result buffer was allocated with hpcdist.empty"


class SharedMemoryError(AgreedError):
    """Shared memory cannot be allocated on some node. Raised on every rank."""

    @property
    def reason(self) -> str:
        """The problem of the first rank that has one."""
        return next(filter(None, self.problems), str(self))


class SharedPlace(NamedTuple):
    """The location of an array in shared memory: allocation ID and byte offset.

    It is equal on all ranks that take the same slice of the same collective allocation.
    """

    token: int
    offset: int  # bytes


class Allocation:
    """One collective allocation, with an equally sized segment for each rank of the node.

    Attributes:
        pool: The pool of the communicator that made it.
        block: The mapped memory.
        token: Identifies the allocation on all ranks.
        user: The object that this rank's arrays reference.
    """

    def __init__(self, pool: SharedMemoryPool, block: SharedBlock, token: int) -> None:
        self.pool, self.block, self.token = pool, block, token
        self.user: weakref.ref[OwnSegment] | None = None

    @property
    def used(self) -> bool:
        """Whether any array on this rank still references this allocation."""
        return self.user is not None and self.user() is not None


class OwnSegment:
    """This rank's segment of an allocation.

    Every array in the segment references this object through its `base`, which shows whether the allocation is in use.
    """

    def __init__(self, allocation: Allocation, index: int) -> None:
        self.allocation = allocation
        self.address = address_of(allocation.block.segment(index))
        allocation.user = weakref.ref(self)

    @property
    def __array_interface__(self) -> dict[str, Any]:
        shape = (self.allocation.block.nbytes,)
        return {"data": (self.address, False), "shape": shape, "typestr": "|u1", "version": 3}


class SharedMemoryPool:
    """The shared-memory allocations, barrier flags and bounce buffers of one communicator."""

    def __init__(self, transport: Members) -> None:
        self.transport = transport
        self.allocations: list[Allocation] = []
        self._pages: list[NDArray[np.uint8]] = []  # pages of flags, indexed by plan tag
        self._bounce_buffers: dict[int, NDArray[np.uint8]] = {}  # by buffer ID
        _POOLS.add(self)

    def flag(self, tag: int) -> NDArray[np.uint8]:
        """Return the shared memory that holds this rank's barrier counter for the plan with message tag `tag`.

        The call is collective if more memory for counters must be allocated.
        """
        page, slot = divmod(tag, SLOTS)
        while len(self._pages) <= page:
            self._pages.append(self.allocate(SLOTS * LINE, f"a page of {SLOTS} flags"))
        return self._pages[page][slot * LINE : (slot + 1) * LINE]

    def bounce_buffer(self, number: int, nbytes: int, is_optional: bool) -> NDArray[np.uint8]:
        """Return this rank's bounce buffer with the ID `number`, of at least `nbytes` bytes.

        Collective if it must be allocated; see `allocate`. That fails if the buffer `is_optional` and the bounce
        buffers of all communicators of a process would exceed `BOUNCE_BUDGET`.
        """
        if number not in self._bounce_buffers or self._bounce_buffers[number].nbytes < nbytes:
            taken = sum(buffer.nbytes for pool in [*_POOLS] for buffer in [*pool._bounce_buffers.values()])
            is_over = is_optional and taken + nbytes > BOUNCE_BUDGET
            refusal = (
                f"other plans and communicators have {format_bytes(taken)} of them; free some" if is_over else None
            )
            self._bounce_buffers[number] = self.allocate(whole_pages(nbytes), "a bounce buffer", refusal)
        return self._bounce_buffers[number]

    def forget_bounce_buffers(self, numbers: Iterable[int]) -> None:
        """Drop the references to the bounce buffers with the IDs `numbers`, so that their memory can be freed."""
        for number in numbers:
            self._bounce_buffers.pop(number, None)

    def allocate(self, nbytes: int, what: str, refusal: str | None = None) -> NDArray[np.uint8]:
        """Allocate zero-filled shared memory on every rank. Collective over the communicator.

        Args:
            nbytes: Bytes per rank; must be the same on all ranks.
            what: Description of the allocation, for error messages.
            refusal: This rank's reason to make the allocation fail, if any.

        Raises:
            SharedMemoryError: On all ranks, if any rank refuses, or its node has too little memory or cannot share it.
        """
        if self.allocations:
            self.collect()
        rank, nodes = self.transport.rank, self.transport.topology
        members = [other for other, node in enumerate(nodes) if node == nodes[rank]]
        allgather = partial(self.transport.exchange, what="allocate shared memory")
        block, token, problems = share(allgather, rank, members, nbytes, what, refusal)
        raise_together(problems, SharedMemoryError)
        assert block
        self.allocations.append(Allocation(self, block, token))
        return np.asarray(OwnSegment(self.allocations[-1], members.index(rank)))[:nbytes]

    def collect(self) -> int:
        """Drop the allocations that no rank references; return the bytes freed per rank. Collective over the node."""
        used = self.transport.any_on_node(np.array([allocation.used for allocation in self.allocations], np.int8))
        freed = sum(
            allocation.block.nbytes for allocation, by_any in zip(self.allocations, used, strict=True) if not by_any
        )
        self.allocations = [allocation for allocation, by_any in zip(self.allocations, used, strict=True) if by_any]
        if freed:
            self.transport.any_on_node(used)  # the memory is available again only after every rank has unmapped it
        return freed

    def free(self) -> None:
        """Drop everything, because the communicator is being freed. This does not communicate."""
        self._pages.clear()
        self._bounce_buffers.clear()
        self.allocations.clear()
        _POOLS.discard(self)

    def position(self, transport: Members) -> list[tuple[int, int]] | None:
        """Return (node number, rank within that node) for each rank of `transport`.

        Return None if one of these ranks is not in the communicator that owns this pool, or that has been freed.
        """
        if self.transport.freed:
            return None
        if transport is self.transport:
            return self._positions
        ranks = self.transport.ranks_of(transport)
        return None if ranks is None else [self._positions[rank] for rank in ranks]

    @cached_property
    def _positions(self) -> list[tuple[int, int]]:
        counters: defaultdict[int, Iterator[int]] = defaultdict(count)
        return [(node, next(counters[node])) for node in self.transport.topology]


_POOLS: set[SharedMemoryPool] = set()  # of the communicators that have not been freed


def pool_of(transport: Members) -> SharedMemoryPool:
    """Return the shared-memory pool of a transport, creating it on first use. The first call is collective."""
    if transport.shared_pool is None:
        transport.shared_pool = SharedMemoryPool(transport)
    return transport.shared_pool


def memory_of(array: Any) -> OwnSegment | None:
    """Return the segment of shared memory that backs `array`, or None if the array is not in shared memory."""
    while isinstance(array, np.ndarray):
        array = array.base
    return array if isinstance(array, OwnSegment) else None


def place_of(array: Any) -> SharedPlace | None:
    """Return the allocation and offset at which `array` starts, or None if it is not in shared memory."""
    memory = memory_of(array)
    if memory is None:
        return None
    return SharedPlace(memory.allocation.token, address_of(array) - memory.address)


def views(transport: Members, array: NDArray, ranks: Sequence[int]) -> list[NDArray]:
    """Return flat views of the same slice as `array` in the shared memory of each of `ranks` on this node.

    The views keep the memory mapped, but do not count as a use of the allocation.

    Raises:
        ValueError: `array` is not in shared memory, or a rank of `transport` is not part of the allocation.
    """
    memory, place = memory_of(array), place_of(array)
    positions = memory.allocation.pool.position(transport) if memory else None
    if memory is None or place is None or positions is None:
        raise ValueError(
            "the array is not in memory that these ranks share; allocate it with hpcdist.empty on all of them"
        )
    parts = [memory.allocation.block.segment(positions[rank][1]) for rank in ranks]
    return [part[place.offset : place.offset + array.nbytes].view(array.dtype) for part in parts]


def why_not_shared(
    transport: Members, array: NDArray, places: Sequence[SharedPlace | None], topology: Sequence[int]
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
    positions = memory.allocation.pool.position(transport) if memory else None
    if positions is None:
        return "some ranks did not take part in allocating the shared array, or its communicator has been freed"
    hosts: dict[int, set[int]] = {}
    for node, (host, _) in zip(topology, positions, strict=True):
        hosts.setdefault(node, set()).add(host)
    if any(len(members) > 1 for members in hosts.values()):
        return "the topology assigns ranks that do not share memory to the same node"
    return None
