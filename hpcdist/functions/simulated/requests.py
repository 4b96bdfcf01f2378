"""Started operations, the rules for their buffers, and mpi4py's requests for them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.places import place_in
from hpcdist.functions.simulated.buffers import BYTE, Datatype, overlap, poison
from hpcdist.functions.simulated.stubs import Imitation
from hpcdist.functions.simulated.world import Wait, current

# The libraries disagree on these values. So a rank such as -1 is an error here, whatever it means to one of them.
ANY_SOURCE = -101
PROC_NULL = -102
ANY_TAG = -103
UNDEFINED = -32766


class MpiError(RuntimeError):
    """Stands for `MPI.Exception`."""


MpiError.__qualname__ = "MPI.Exception"


class Status(Imitation):
    """See `MPI.Status`."""

    def __init__(self) -> None:
        self.source = ANY_SOURCE
        self.tag = ANY_TAG
        self.count = self.error = 0

    def Get_source(self) -> int:
        """Return the sender's rank."""
        return self.source

    def Get_tag(self) -> int:
        """Return the message's tag."""
        return self.tag

    def Get_count(self, datatype: Datatype | None = None) -> int:
        """Return the message's size, by default in bytes."""
        count, remainder = divmod(self.count, datatype.size if datatype else 1)
        return UNDEFINED if remainder else count

    Get_elements = Get_count


class Operation:
    """A send, a receive or a rank's part in a collective, from its start until the rank completes it.

    Args:
        call: The name of the call that starts it.
        details: What follows that name in a report, such as "to rank 1, tag 0".
        reads: The arrays that it sends.
        writes: The arrays that it receives into.

    Attributes:
        sent: What `reads` held at the start.
        has_peer: False if its peer is `PROC_NULL`.
        can_complete: Whether the other ranks have done their part.
        deliver: Writes the received data at the completion, and returns the object of a pickled receive.
        envelope: The source, the tag and the bytes of a received message.
    """

    can_complete = False
    has_peer = True
    was_polled = False
    envelope = ANY_SOURCE, ANY_TAG, 0
    deliver: Callable[[], Any] | None = None

    def __init__(self, call: str, details: str, reads: Sequence[NDArray] = (), writes: Sequence[NDArray] = ()) -> None:
        self.rank = rank = current()
        self.call = call
        self.place = place_in(sys._getframe(1))
        self._details = details
        self._reads = reads
        self._writes = writes
        self._earlier: list[NDArray] | None = None  # what `writes` held, once the program may touch the buffers
        rank.begin_operation()
        for other in rank.open:
            if overlap(writes, other._reads) or overlap([*reads, *writes], other._writes):
                self._refuse_overlap(other)
        self.sent = [array.copy() for array in reads]
        rank.open[self] = None

    def __str__(self) -> str:
        return f"{self.call} {self._details}".strip()

    def _refuse_overlap(self, other: Operation) -> None:
        if (self.call, self.place) == (other.call, other.place) and other._earlier is None:
            text = f"passes overlapping buffers to {self.call} at {self.place}; receive into another array"
        else:
            text = f"passes a buffer to {self.call} at {self.place} that its {other}, of {other.place}, is still using"
        self.rank.fail(f"overlap {self.place}", f"{self.rank} {text}")

    def leave_pending(self) -> None:
        """Return to the program. Until the completion, what it is to receive is undefined."""
        self._earlier = [array.copy() for array in self._writes]
        for array in self._writes:
            poison(array, f"the buffer of the {self.call} at {self.place} is read before a Wait has completed it")
        self._poisoned = [array.copy() for array in self._writes]

    def allow_completion(self) -> None:
        """Note that the other ranks have done their part."""
        self.can_complete = True
        self.rank.wake()

    def require_untouched(self) -> None:
        """End the call with a fault if the program has written to one of the buffers."""
        if self._earlier is None:
            return
        for array, kept in zip([*self._reads, *self._writes], [*self.sent, *self._poisoned], strict=True):
            if not np.array_equal(array.view(BYTE), kept.view(BYTE)):
                self.rank.fail(
                    f"touched {self.place}",
                    f"{self.rank} changes the buffer of its {self}, at {self.place}, before a Wait has completed it",
                )

    def complete(self, status: Status | None = None) -> Any:
        """End the operation, which `can_complete`, and return the object of a pickled receive."""
        world = self.rank.world
        world.progress += 1
        self.require_untouched()
        del self.rank.open[self]
        for array, earlier in zip(self._writes, self._earlier or (), strict=False):
            array[...] = earlier
        if status is not None:
            status.source, status.tag, status.count = self.envelope
        if world.observe:
            world.observe(self, True)
        return self.deliver() if self.deliver else None

    def wait(self, status: Status | None = None) -> Any:
        """Block until the operation is complete."""
        self.rank.block(Wait(self.call, [self]), lambda: self.can_complete)
        return self.complete(status)

    def is_seen_complete(self) -> bool:
        """Return the answer to a poll. MPI may take its time, so the first is always no."""
        is_first = not self.was_polled
        self.was_polled = True
        return self.can_complete and not is_first


class Request(Imitation):
    """See `MPI.Request`. It holds at most one operation, or a send and a receive of `Isendrecv`."""

    def __init__(self, *operations: Operation) -> None:
        self._operations = operations
        for operation in operations:
            operation.leave_pending()

    def __bool__(self) -> bool:
        return bool(self._operations)

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Request) and not (self or other))

    def _complete(self, status: Status | None) -> Any:
        operations, self._operations = self._operations, ()
        return [None, *(operation.complete(status) for operation in operations)][-1]

    def Free(self) -> None:
        """Give up the request. That is allowed for a send, whose buffer must stay as it is until it is received."""
        for operation in self._operations:
            if hasattr(operation, "is_freed"):
                operation.is_freed = True
                del operation.rank.open[operation]
        self._operations = ()

    free = Free

    def Wait(self, status: Status | None = None) -> bool:
        """See `MPI.Request.Wait`."""
        _finish("Wait", [self], status, is_all=True)
        return True

    def wait(self, status: Status | None = None) -> Any:
        """See `MPI.Request.wait`."""
        return (_finish("wait", [self], status, is_all=True) or {}).get(0)

    def Test(self, status: Status | None = None) -> bool:
        """See `MPI.Request.Test`."""
        return _finish("Test", [self], status, is_all=True) is not None

    def test(self, status: Status | None = None) -> tuple[bool, Any]:
        """See `MPI.Request.test`."""
        results = _finish("test", [self], status, is_all=True)
        return results is not None, (results or {}).get(0)

    @staticmethod
    def Waitall(requests: Sequence[Request], statuses: list[Status] | None = None) -> bool:
        """See `MPI.Request.Waitall`."""
        _finish("Waitall", requests, statuses, is_all=True)
        return True

    @staticmethod
    def waitall(requests: Sequence[Request], statuses: list[Status] | None = None) -> list[Any]:
        """See `MPI.Request.waitall`."""
        return [*(_finish("waitall", requests, statuses, is_all=True) or {}).values()]

    @staticmethod
    def Testall(requests: Sequence[Request], statuses: list[Status] | None = None) -> bool:
        """See `MPI.Request.Testall`."""
        return _finish("Testall", requests, statuses, is_all=True) is not None

    @staticmethod
    def testall(requests: Sequence[Request], statuses: list[Status] | None = None) -> tuple[bool, list[Any] | None]:
        """See `MPI.Request.testall`."""
        results = _finish("testall", requests, statuses, is_all=True)
        return (False, None) if results is None else (True, [*results.values()])

    @staticmethod
    def Waitany(requests: Sequence[Request], status: Status | None = None) -> int:
        """See `MPI.Request.Waitany`."""
        return _first(_finish("Waitany", requests, status))[0]

    @staticmethod
    def waitany(requests: Sequence[Request], status: Status | None = None) -> tuple[int, Any]:
        """See `MPI.Request.waitany`."""
        return _first(_finish("waitany", requests, status))

    @staticmethod
    def Testany(requests: Sequence[Request], status: Status | None = None) -> tuple[int, bool]:
        """See `MPI.Request.Testany`."""
        results = _finish("Testany", requests, status)
        return _first(results)[0], results is not None

    @staticmethod
    def testany(requests: Sequence[Request], status: Status | None = None) -> tuple[int, bool, Any]:
        """See `MPI.Request.testany`."""
        results = _finish("testany", requests, status)
        index, value = _first(results)
        return index, results is not None, value

    @staticmethod
    def Waitsome(requests: Sequence[Request], statuses: list[Status] | None = None) -> list[int] | None:
        """See `MPI.Request.Waitsome`. It completes only one request, as MPI may."""
        return [*(_finish("Waitsome", requests, statuses) or {})] or None

    @staticmethod
    def Testsome(requests: Sequence[Request], statuses: list[Status] | None = None) -> list[int] | None:
        """See `MPI.Request.Testsome`."""
        results = _finish("Testsome", requests, statuses)
        return [] if results is None else [*results] or None


def _first(results: dict[int, Any] | None) -> tuple[int, Any]:
    return next(iter((results or {}).items()), (UNDEFINED, None))


def _finish(
    call: str, requests: Sequence[Request], statuses: Status | list[Status] | None, is_all: bool = False
) -> dict[int, Any] | None:
    """Complete all `requests` or any one, and return their objects by index. A poll that fails returns None."""
    rank = current()
    if not all(isinstance(requests[index], Request) for index in range(len(requests))):
        raise TypeError(f"{call} takes only requests, which nonblocking calls return")
    active = {index: request._operations for index, request in enumerate(requests) if request._operations}
    is_poll = call.lower().startswith("test")
    if is_poll or not is_all:
        rank.world.note_race(call)

    def completable(is_done: Callable[[Operation], bool]) -> list[int]:
        return [index for index, operations in active.items() if all([*map(is_done, operations)])]

    def can_end() -> bool:
        return len(completable(lambda operation: operation.can_complete)) >= needed

    needed = len(active) if is_all else min(1, len(active))
    operations = [operation for group in active.values() for operation in group]
    if is_poll and len(completable(Operation.is_seen_complete)) < needed:
        rank.note_failed_poll(Wait(f"a loop of {call}", sorted(operations, key=lambda each: each.can_complete)))
        return None
    if is_all:  # one by one, which spares a rank with many requests a search at each message
        for operation in operations:
            rank.block(Wait(call, [operation]), lambda: operation.can_complete)  # noqa: B023, it is called at once
        chosen = [*range(len(requests))]
    else:
        rank.block(Wait(call, operations), can_end)
        chosen = completable(lambda operation: operation.can_complete)
        chosen = rank.world.luck.sample(chosen, needed) if rank.world.luck else chosen[-1:]
    if isinstance(statuses, list):
        statuses += [Status() for _ in chosen[len(statuses) :]]
    filled = statuses if isinstance(statuses, list) else [statuses] * len(chosen)
    return {index: requests[index]._complete(status) for index, status in zip(chosen, filled, strict=False)}


class Prequest(Request):
    """See `MPI.Prequest`. Each `Start` calls `begin`."""

    def __init__(self, begin: Callable[[], Request]) -> None:
        super().__init__()
        self._begin = begin

    def __bool__(self) -> bool:
        return True

    def Start(self) -> None:
        """See `MPI.Prequest.Start`."""
        if self._operations:
            raise MpiError("MPI_ERR_REQUEST: the request is still active")
        self._operations = self._begin()._operations

    @staticmethod
    def Startall(requests: Sequence[Prequest]) -> None:
        """See `MPI.Prequest.Startall`."""
        for request in requests:
            request.Start()
