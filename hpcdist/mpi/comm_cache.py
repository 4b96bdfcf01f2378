"""Per-communicator state that is found by handle, which is faster than an MPI attribute and possible from C."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from mpi4py import MPI

T = TypeVar("T")


class _Attribute:
    """Calls `on_delete(handle)` when MPI deletes it, which releases the only reference.

    A keyval's `delete_fn` cannot do that. Before calling one, mpi4py asks for the communicator's topology, and MPICH
    then searches the attributes that it has just freed, which can crash.
    """

    def __init__(self, on_delete: Callable[[int], None], handle: int) -> None:
        self._on_delete = on_delete
        self._handle = handle

    def __del__(self) -> None:
        self._on_delete(self._handle)


class CommCache(dict[int, T]):
    """Values by communicator handle. An attribute's destructor drops each value when its communicator is freed.

    mpi4py runs no destructors while Python shuts down, and MPI reuses handles. A lookup then also checks that the
    communicator has the attribute. The methods use no module globals, which may be gone by that time.
    """

    def __init__(self, on_free: Callable[[T], object] | None = None) -> None:
        """`on_free` is called with each dropped value. MPI need not be initialized yet."""
        self._on_free, self._is_finalizing = on_free, sys.is_finalizing
        self._keyvals: list[int] = []  # threads may each create one, and all use the first

    def lookup(self, comm: MPI.Comm) -> T | None:
        """Return the value of a communicator, or None. `kernels/engine/glue.h` repeats this."""
        handle = comm.handle
        if self._is_finalizing() and handle in self and comm.Get_attr(self._keyvals[0]) is None:
            self._drop(handle)
        return self.get(handle)

    def store(self, comm: MPI.Comm, value: T) -> T:
        """Set the value of a communicator, and return the value."""
        if not self._keyvals:
            self._keyvals.append(comm.Create_keyval())
        if self.lookup(comm) is None:
            comm.Set_attr(self._keyvals[0], _Attribute(self._drop, comm.handle))
        self[comm.handle] = value
        return value

    def _drop(self, handle: int) -> None:
        if (value := self.pop(handle, None)) is not None and self._on_free:
            self._on_free(value)


WORLD_RANKS: CommCache[Sequence[int]] = CommCache()  # filled by `world.guard`


def world_ranks_of(comm: object) -> Sequence[int]:
    """Return the world rank of each rank of a guarded communicator, and nothing for any other object."""
    return WORLD_RANKS.get(getattr(comm, "handle", 0), ())


def ranks_in(comm: MPI.Comm, other: MPI.Comm, ranks: list[int] | None = None) -> list[int]:
    """Return the number in `comm`, or MPI.UNDEFINED, of each of the `ranks` of `other`; by default, of all."""
    groups = other.Get_group(), comm.Get_group()
    numbers = groups[0].Translate_ranks(ranks, groups[1])
    for group in groups:
        group.Free()
    return numbers
