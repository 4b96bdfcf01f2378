"""What hosts keep in memory, as the controller counts it: nothing is admitted for which there is no room.

Bytes are reserved on virtual devices, so that they follow slices that move. A reservation lasts as long as something
refers to it: an array, a program, or a run that is not over. What functions allocate for themselves is not counted.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable
from typing import NamedTuple

from hpcdist.controller.resources import NOWHERE, Resources
from hpcdist.graph.graph import Compute, Form, Graph, Move
from hpcdist.graph.lower import memory_of
from hpcdist.graph.memory import ALWAYS, MemoryPlan
from hpcdist.util.sizes import format_bytes

Bytes = Counter[int]  # by virtual device


def bytes_of(form: Form) -> Bytes:
    """What an array takes."""
    row = form.row_elements * form.dtype.itemsize
    return Counter({device: form.layout.rows(device) * row for device in form.layout.ranks})


class Footprint(NamedTuple):
    """What a program takes beside its arguments and results.

    Attributes:
        lasting: For what moves between hosts, as long as they have the program.
        running: For what its functions hand on to each other, during a run.
    """

    lasting: Bytes
    running: Bytes

    @classmethod
    def of(cls, graph: Graph) -> Footprint:
        """By the memory plans of its devices."""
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
    """Bytes that are free again when nothing refers to this any more, in whichever thread that happens."""

    def __init__(self, nbytes: Bytes, freed: deque[Bytes]) -> None:
        self._nbytes, self._freed = nbytes, freed

    def __del__(self) -> None:
        self._freed.append(self._nbytes)


class Ledger:
    """The reservations on all hosts, of which each has `capacity` bytes."""

    def __init__(self, resources: Resources, capacity: int) -> None:
        self._resources, self._capacity = resources, capacity
        self._reserved: Bytes = Counter()
        self._freed: deque[Bytes] = deque()

    def reserve(self, nbytes: Bytes) -> Reservation:
        """Count bytes, whether there is room or not."""
        self._reserved += nbytes
        return Reservation(nbytes, self._freed)

    def lack(self, wanted: Iterable[Bytes]) -> str:
        """Where there is no room for so much more, in words; nothing if there is."""
        while self._freed:
            self._reserved -= self._freed.popleft()
        used = self._by_rank([self._reserved])
        for rank, nbytes in self._by_rank(wanted).items():
            if nbytes and rank != NOWHERE and used[rank] + nbytes > self._capacity:
                more, taken, whole = map(format_bytes, (nbytes, used[rank], self._capacity))
                return f"{more} on rank {rank}, where {taken} of {whole} are taken"
        return ""

    def _by_rank(self, amounts: Iterable[Bytes]) -> Counter[int]:
        found: Counter[int] = Counter()
        for each in amounts:
            for device, nbytes in each.items():
                found[self._resources.rank_of[device]] += nbytes
        return found
