"""Memory planning for graphs: buffers with disjoint lifetimes share a memory region, called a slot."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from hpcdist.util.sizes import format_bytes

ALWAYS = 1 << 62  # a lifetime from -ALWAYS to ALWAYS covers the whole run


@dataclass(frozen=True)
class Slot:
    """A memory region that several buffers of one dtype use in turn. `count` is its size in elements."""

    dtype: np.dtype
    count: int


@dataclass(frozen=True)
class MemoryRequest:
    """A request for `count` elements of memory for the buffer `name` on `device`.

    `first` and `last` give its lifetime, as positions in the sequence of graph nodes that the rank runs.
    """

    name: str
    device: int
    first: int
    last: int
    dtype: np.dtype
    count: int

    @property
    def nbytes(self) -> int:
        """Size of the request in bytes."""
        return self.count * self.dtype.itemsize


class MemoryPlan:
    """The assignment of a rank's graph buffers to memory regions (slots), reusing a region once its buffer is dead.

    Requests are processed in order of their start. Each takes the smallest free slot of its dtype that is large enough.
    Failing that, it takes the largest free slot and grows it, or a new slot if none is free.
    """

    def __init__(self, needs: Iterable[MemoryRequest]) -> None:
        self.needs = sorted(needs, key=lambda need: need.first)
        self.slots: list[Slot] = []
        chosen: dict[tuple[str, int], int] = {}
        taken: list[int] = []  # per slot, the last node at which it is in use
        for need in self.needs:
            free = [
                (slot.count < need.count, abs(slot.count - need.count), number)
                for number, slot in enumerate(self.slots)
                if taken[number] < need.first and slot.dtype == need.dtype
            ]
            number = min(free)[-1] if free else len(self.slots)
            if not free:
                self.slots.append(Slot(need.dtype, 0))
                taken.append(0)
            self.slots[number] = Slot(need.dtype, max(need.count, self.slots[number].count))
            taken[number] = need.last
            chosen[need.name, need.device] = number
        begins = np.cumsum([0, *(slot.count for slot in self.slots)]).tolist()
        self._starts = {key: begins[number] for key, number in chosen.items()}

    @property
    def nbytes(self) -> int:
        """Total memory that the rank needs for the graph's buffers, in bytes."""
        return sum(slot.count * slot.dtype.itemsize for slot in self.slots)

    def start(self, name: str, device: int) -> int:
        """Return the element offset of buffer `name` on `device`, or 0 if it has no memory there."""
        return self._starts.get((name, device), 0)

    def peak(self, nodes: int) -> tuple[int, str]:
        """Find where memory use peaks in the rank's sequence of `nodes` graph nodes.

        Returns that position, and a text that lists the largest buffers in use there.
        """

        def held(place: int) -> list[MemoryRequest]:
            return [need for need in self.needs if need.first <= place <= need.last]

        most = max(range(nodes), key=lambda place: sum(need.nbytes for need in held(place)), default=0)
        largest = sorted(held(most), key=lambda need: -need.nbytes)[:5]
        return most, ", ".join(f"{need.name} ({format_bytes(need.nbytes)})" for need in largest)
