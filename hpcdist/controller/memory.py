"""Memory accounting on the controller, used to admit arrays and program executions only if they fit on their hosts.

Bytes are reserved per virtual device, so a reservation follows its device to another host. It lasts as long as an
array, a program or an unfinished execution refers to it. Memory that user functions allocate internally is not counted.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from hpcdist.controller.resources import NOWHERE, Resources
from hpcdist.graph.graph import Compute, Form, Graph, Move
from hpcdist.graph.lower import memory_of
from hpcdist.graph.memory import ALWAYS, MemoryPlan
from hpcdist.util.sizes import format_bytes

Bytes = Counter[int]  # by virtual device


def bytes_of(form: Form) -> Bytes:
    """Return an array's size in bytes on each virtual device, given its layout, row shape and dtype (`form`)."""
    row = form.row_elements * form.dtype.itemsize
    return Counter({device: form.layout.rows(device) * row for device in form.layout.ranks})


class Footprint(NamedTuple):
    """Memory that a program needs on each virtual device in addition to its arguments and results.

    Attributes:
        lasting: Bytes of transfer buffers, held for as long as the hosts keep the program.
        running: Bytes of intermediate results, held only during a run.
    """

    lasting: Bytes
    running: Bytes

    @classmethod
    def of(cls, graph: Graph) -> Footprint:
        """Compute the bytes that a program's dataflow graph needs on each device for transfers and intermediates."""
        moved = {each.name for node in graph.nodes if isinstance(node, Move) for each in (*node.reads, *node.fills)}
        made = {each.name for node in graph.nodes if isinstance(node, Compute) for each in node.fills}
        staying, found = graph.buffers.keys() - moved, cls(Counter(), Counter())
        for device in graph.devices:
            needs = memory_of(graph, device).needs
            found.lasting[device] = MemoryPlan(need for need in needs if need.name not in staying).nbytes
            found.running[device] = MemoryPlan(
                need for need in needs if need.name in made and need.last < ALWAYS
            ).nbytes
        return found


class Reservation:
    """A reservation of host memory. It is released when this object is garbage-collected, in any thread."""

    def __init__(self, nbytes: Bytes, freed: deque[Bytes]) -> None:
        self._nbytes, self._freed = nbytes, freed

    def __del__(self) -> None:
        self._freed.append(self._nbytes)


class Request(NamedTuple):
    """A request for memory that waits to be admitted, and the ranks that it needs memory on."""

    ranks: frozenset[int]


class Ledger:
    """Record of the memory reserved on all hosts, each of which has a limit of `capacity` bytes."""

    def __init__(self, resources: Resources, capacity: int) -> None:
        self._resources, self._capacity = resources, capacity
        self._reserved: Bytes = Counter()
        self._freed: deque[Bytes] = deque()
        self._queue: dict[int, Request] = {}  # by `id`, in order of arrival

    @contextmanager
    def queued(self, wanted: Sequence[Bytes]) -> Iterator[Request]:
        """Keep a request for memory in the queue during the `with` block."""
        request = Request(frozenset(+self._by_rank(wanted)))
        self._queue[id(request)] = request
        try:
            yield request
        finally:
            del self._queue[id(request)]

    def is_next(self, request: Request) -> bool:
        """Return whether no earlier request waits for memory on the same hosts.

        Without this order, small requests could take each byte as it is freed, and a large one would never fit.
        """
        return (
            next(each for each in [*self._queue.values()] if each is request or each.ranks & request.ranks) is request
        )

    def reserve(self, nbytes: Bytes) -> Reservation:
        """Record a reservation of host memory, in bytes per virtual device. Call `lack` first to check that it fits."""
        self._reserved += nbytes
        return Reservation(nbytes, self._freed)

    def lack(self, wanted: Iterable[Bytes]) -> str:
        """Check whether the memory requests in `wanted` fit on the hosts. Return "" if so, or describe the shortage."""
        while self._freed:
            self._reserved -= self._freed.popleft()
        used = self._by_rank([self._reserved])
        for rank, nbytes in self._by_rank(wanted).items():
            if nbytes and rank != NOWHERE and used[rank] + nbytes > self._capacity:
                more, taken, whole = map(format_bytes, (nbytes, used[rank], self._capacity))
                return f"{more} on rank {rank}, where {taken} of {whole} are in use"
        return ""

    def _by_rank(self, amounts: Iterable[Bytes]) -> Counter[int]:
        found: Counter[int] = Counter()
        for each in amounts:
            for device, nbytes in each.items():
                found[self._resources.rank_of[device]] += nbytes
        return found
