"""Started operations, the rules for their buffers, and mpi4py's requests for them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from itertools import chain, compress, islice
from operator import attrgetter
from typing import Any, Self

from numpy.typing import NDArray

from hpcdist.functions.places import place_in
from hpcdist.functions.simulated.buffers import Region, RegionIndex, overlap, poison
from hpcdist.functions.simulated.datatypes import Datatype, layout_of
from hpcdist.functions.simulated.handles import CONSTANTS, Handle, MpiError
from hpcdist.functions.simulated.stubs import Imitation, require_simulated
from hpcdist.functions.simulated.world import Rank, Wait, current, unsupported

# The libraries disagree on these values. So a rank such as -1 is an error here, whatever it means to one of them.
ANY_SOURCE = -101
PROC_NULL = -102
ANY_TAG = -103
UNDEFINED = -32766
NO_ENVELOPE = ANY_SOURCE, ANY_TAG, 0
CONSIDERED = 16  # of the first requests or messages that a call may take, among which it chooses


class Status(Imitation):
    """See `MPI.Status`, also for its methods. `count` is in bytes."""

    __slots__ = ("cancelled", "count", "error", "source", "tag")
    source: int
    tag: int
    count: int
    cancelled: bool
    error: int

    def __new__(cls, status: Status | None = None) -> Self:
        """Return a copy of `status`, or an empty one."""
        self = object.__new__(cls)
        require_status(status)
        values = (False, 0, 0, ANY_SOURCE, ANY_TAG) if status is None else status._values()
        for name, value in zip(Status.__slots__, values, strict=True):
            object.__setattr__(self, name, value)
        return self

    def _values(self) -> list[int]:
        return [getattr(self, name) for name in Status.__slots__]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Status) and self._values() == other._values()

    def Get_source(self) -> int:
        """Return the sender's rank."""
        return self.source

    def Get_tag(self) -> int:
        """Return the message's tag."""
        return self.tag

    def Get_error(self) -> int:
        """Return the error code."""
        return self.error

    def Is_cancelled(self) -> bool:
        """Return whether a `Cancel` has succeeded."""
        return self.cancelled

    def Set_cancelled(self, flag: bool) -> None:
        """Set what `Is_cancelled` returns."""
        self.cancelled = bool(flag)

    def Set_elements(self, datatype: Datatype, count: int) -> None:
        """Set what `Get_elements` returns."""
        self.count = count * layout_of(datatype).dtype.itemsize

    def Get_count(self, datatype: Datatype = CONSTANTS["BYTE"]) -> int:
        """Return the message's size in copies of `datatype`."""
        return self._in_units_of(layout_of(datatype).size)

    def Get_elements(self, datatype: Datatype) -> int:
        """Return the message's size in the basic elements of `datatype`."""
        if layout_of(datatype).is_mixed:
            unsupported("Get_elements of a mixed struct")
        return self._in_units_of(layout_of(datatype).dtype.itemsize)

    def _in_units_of(self, nbytes: int) -> int:
        count, remainder = divmod(self.count, nbytes) if nbytes else (0, 0)
        return UNDEFINED if remainder else count


def require_status(status: object) -> None:
    """Raise a TypeError unless the argument is a `Status` or None."""
    if not (status is None or isinstance(status, Status)):
        require_simulated(status)
        raise TypeError(f"status must be an MPI.Status or None, got {type(status).__name__}")


def fill(status: Status | None, envelope: tuple[int, int, int], is_cancelled: bool = False) -> None:
    """Write a message's source, tag and bytes into `status`, if there is one."""
    if status is not None:
        status.source, status.tag, status.count = envelope
        status.cancelled = is_cancelled
        status.error = 0


class Polled:
    """Something that calls such as `Test` ask for. MPI may take its time, so the first answers can be no."""

    can_complete = True
    _misses: int | None = None

    def is_seen(self, rank: Rank) -> bool:
        """Return the answer to a poll by `rank`."""
        world = rank.world
        if world.is_prompt or (world.luck and not self.can_complete):
            return self.can_complete
        if self._misses is None:
            self._misses = world.luck.choice((0, 0, 1, 4)) if world.luck else 1
        if not self._misses:
            return self.can_complete
        self._misses -= 1
        world.progress += 1  # or a rank that misses many requests in a row would count as blocked
        return False


class _InUse:
    """The memory that the nonblocking operations of a rank send from and receive into."""

    def __init__(self) -> None:
        self.reads = RegionIndex()
        self.writes = RegionIndex()


class Operation(Polled):
    """A send, a receive or a rank's part in a collective, from its start until the rank completes it.

    Args:
        call: The name of the call that starts it.
        details: What follows that name in a report, such as "to rank 1, tag 0".
        reads: The regions that it sends.
        writes: The regions that it receives into.

    Attributes:
        sent: What `reads` held at the start.
        has_peer: False if its peer is `PROC_NULL`.
        can_complete: Whether the other ranks have done their part.
        deliver: Writes the received data at the completion, and returns the object of a pickled receive.
        envelope: The source, the tag and the bytes of a received message.
    """

    can_complete = False
    has_peer = True
    is_cancelled = False
    envelope = NO_ENVELOPE
    deliver: Callable[[], Any] | None = None

    def __init__(self, call: str, details: str, reads: Sequence[Region] = (), writes: Sequence[Region] = ()) -> None:
        self.rank = rank = current()
        self.call = call
        self.place = place_in(sys._getframe(1))
        self._details = details
        self._reads = reads
        self._writes = writes
        self._earlier: list[NDArray] | None = None  # what `writes` held, once the program may touch the buffers
        rank.begin_operation()
        self._in_use = in_use = rank.state(_InUse)
        if other := in_use.writes.owner_of(writes) or in_use.writes.owner_of(reads) or in_use.reads.owner_of(writes):
            text = f"passes a buffer to {call} at {self.place} that its {other}, of {other.place}, is still using"
            rank.fail(f"overlap {self.place}", f"{rank} {text}")
        self.sent = [array.copy() for array in reads]
        rank.open[self] = None

    def __str__(self) -> str:
        return f"{self.call} {self._details}".strip()

    def require_apart(self, send: Operation) -> None:
        """End the call with a fault if this receive overlaps the `send` of the same call."""
        if overlap(self._writes, send._reads):
            text = f"passes overlapping buffers to {self.call} at {self.place}; receive into another array"
            self.rank.fail(f"overlap {self.place}", f"{self.rank} {text}")

    def leave_pending(self) -> None:
        """Return to the program. Until the completion, what it is to receive is undefined."""
        self.rank.world.count_pending(sum(region.nbytes for region in self._writes))
        self._in_use.reads.add(self, self._reads)
        self._in_use.writes.add(self, self._writes)
        self._earlier = [region.copy() for region in self._writes]
        self._poisoned = [array.copy() for array in self._earlier]
        for region, array in zip(self._writes, self._poisoned, strict=True):
            poison(array, f"the buffer of the {self.call} at {self.place} is read before a Wait has completed it")
            region[...] = array

    def close(self) -> None:
        """Give the buffers back to the program."""
        del self.rank.open[self]
        if self._earlier is not None:
            self.rank.world.count_pending(-sum(array.nbytes for array in self._earlier))
            self._in_use.reads.discard(self)
            self._in_use.writes.discard(self)

    def cancel(self) -> None:
        """Try to cancel the operation. That succeeds only for a receive, as in Open MPI."""

    def free(self) -> None:
        """Note that the program has freed the request. Unless it is a send, the operation then stays open."""

    def allow_completion(self) -> None:
        """Note that the other ranks have done their part."""
        self.can_complete = True
        self.rank.wake()

    def require_untouched(self) -> None:
        """End the call with a fault if the program has written to one of the buffers."""
        if self._earlier is None:
            return
        for region, kept in zip([*self._reads, *self._writes], [*self.sent, *self._poisoned], strict=True):
            if region[...].tobytes() != kept.tobytes():
                self.rank.fail(
                    f"touched {self.place}",
                    f"{self.rank} changes the buffer of its {self}, at {self.place}, before a Wait has completed it",
                )

    def complete(self, status: Status | None = None) -> Any:
        """End the operation, which `can_complete`, and return the object of a pickled receive."""
        world = self.rank.world
        world.progress += 1
        self.require_untouched()
        self.close()
        for region, earlier in zip(self._writes, self._earlier or (), strict=False):
            region[...] = earlier
        fill(status, self.envelope, self.is_cancelled)
        if world.observe:
            world.observe(self, True)
        return self.deliver() if self.deliver else None

    def wait(self, status: Status | None = None) -> Any:
        """Block until the operation is complete."""
        self.rank.block(Wait(self.call, [self]), lambda: self.can_complete)
        return self.complete(status)


class _Started(list[Operation]):
    """The operations of a request: one, the two of `Isendrecv`, or none while it is inactive."""

    begin: Callable[[], Request] | None = None  # starts a persistent request


class Request(Handle):
    """See `MPI.Request`. Within the simulation, it is created from the operations that it is to complete."""

    __slots__ = ()

    def __new__(cls, request: Request | Operation | None = None, *others: Operation) -> Self:
        """Return a copy of `request`, or a new request for operations."""
        if not isinstance(request, Operation):
            return super().__new__(cls, request, *others)
        for operation in (request, *others):
            operation.leave_pending()
        return cls._of(_Started((request, *others)))

    def _complete(self, status: Status | None) -> Any:
        fill(status, NO_ENVELOPE)
        if not (started := self._target):
            return None
        results = [operation.complete(status) for operation in started]
        started.clear()
        if not started.begin:
            self._make_null()
        return results[-1]

    def _operations(self) -> _Started:
        if self._target is None:
            raise MpiError("MPI_ERR_REQUEST: the request is REQUEST_NULL, or has been completed or freed")
        return self._target

    def Free(self) -> None:
        """Give up the request. That is allowed for a send, whose buffer must stay as it is until it is received."""
        for operation in self._operations():
            operation.free()
        self._target.clear()
        self._make_null()

    def free(self) -> None:
        """Call `Free` unless the request is null."""
        if self:
            self.Free()

    def Cancel(self) -> None:
        """See `MPI.Request.Cancel`."""
        current().world.note_race("Cancel")
        current().linger()
        for operation in self._operations():
            operation.cancel()

    def Get_status(self, status: Status | None = None) -> bool:
        """Poll like `Test`, but keep the request. If it is complete, the buffers are the program's again."""
        require_status(status)
        if (started := self._target) and not isinstance(started[0], _Finished):
            if _chosen("Get_status", [self], True) is None:
                return False
            started[:] = [*map(_Finished, started)]
        fill(status, *((started[-1].envelope, started[-1].is_cancelled) if started else (NO_ENVELOPE, False)))
        return True

    cancel = Cancel
    get_status = Get_status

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
        """See `MPI.Request.Waitsome`."""
        return _some(_finish("Waitsome", requests, statuses))[0]

    @staticmethod
    def waitsome(requests: Sequence[Request], statuses: list[Status] | None = None) -> tuple[Any, Any]:
        """See `MPI.Request.waitsome`."""
        return _some(_finish("waitsome", requests, statuses))

    @staticmethod
    def Testsome(requests: Sequence[Request], statuses: list[Status] | None = None) -> list[int] | None:
        """See `MPI.Request.Testsome`."""
        return _some(_finish("Testsome", requests, statuses))[0]

    @staticmethod
    def testsome(requests: Sequence[Request], statuses: list[Status] | None = None) -> tuple[Any, Any]:
        """See `MPI.Request.testsome`."""
        return _some(_finish("testsome", requests, statuses))


class _Finished(Operation):
    """Takes the place of an operation that `Get_status` has completed, until a `Wait` or `Test` fetches its result."""

    can_complete = True
    _misses = 0

    def __init__(self, operation: Operation) -> None:
        vars(self).update(vars(operation))
        self._result = operation.complete()

    def complete(self, status: Status | None = None) -> Any:
        fill(status, self.envelope, self.is_cancelled)
        return self._result


def _first(results: dict[int, Any] | None) -> tuple[int, Any]:
    return next(iter((results or {}).items()), (UNDEFINED, None))


def _some(results: dict[int, Any] | None) -> tuple[list[int] | None, list[Any] | None]:
    if results is None:
        return [], []
    return ([*results], [*results.values()]) if results else (None, None)


def _chosen(call: str, requests: Sequence[Request], is_all: bool) -> Sequence[int] | None:
    """Wait or poll, and return the indices of the requests that the call completes. A poll that fails returns None."""
    rank = current()
    world = rank.world
    is_poll = not call.lower().startswith("wait")
    if is_poll or not is_all:
        world.note_race(call)
        rank.linger()

    def completable() -> list[int]:
        active = compress(range(len(requests)), map(attrgetter("_target"), requests))
        indices = (index for index in active if all(each.can_complete for each in requests[index]._target))
        return [*islice(indices, None if call.endswith("some") else CONSIDERED)]

    def operations() -> list[Operation]:
        return [*chain.from_iterable(filter(None, map(attrgetter("_target"), requests)))]

    def are_seen(operations: list[Operation]) -> bool:
        return all([operation.is_seen(rank) for operation in operations])  # noqa: C419, each counts its polls

    if is_poll:
        ready = [] if is_all else [index for index in completable() if are_seen(requests[index]._target)]
        if not ready and (waiting := operations()) and not (is_all and are_seen(waiting)):
            rank.note_failed_poll(Wait(f"a loop of {call}", sorted(waiting, key=attrgetter("can_complete"))))
            return None
    elif is_all:  # one by one, which spares a rank with many requests a search at each message
        for operation in operations():
            rank.block(Wait(call, [operation]), lambda: operation.can_complete)  # noqa: B023, it is called at once
    elif not (ready := completable()) and (waiting := operations()):
        rank.block(Wait(call, waiting), lambda: bool(completable()))
        rank.linger()
        ready = completable()
    if is_all:
        return range(len(requests))
    most = len(ready) if call.endswith("some") else min(1, len(ready))
    if world.luck and ready:
        return sorted(world.luck.sample(ready, most if world.is_prompt else world.luck.randint(1, most)))
    return ready[:most] if world.is_prompt else ready[-max(1, most // 2) :]


def _finish(call: str, requests: Sequence[Request], statuses: Any, is_all: bool = False) -> dict[int, Any] | None:
    """Complete all `requests` or some, and return their objects by index. A poll that fails returns None."""
    if type(requests) is not list:
        requests = [requests[index] for index in range(len(requests))]
    if not all(issubclass(kind, Request) for kind in {*map(type, requests)}):
        raise TypeError(f"{call} takes only requests, which nonblocking calls return")
    has_many = statuses is not None and call.endswith(("all", "some"))
    for status in statuses if has_many else [statuses]:
        require_status(status)
    if (chosen := _chosen(call, requests, is_all)) is None:
        return None
    if not has_many:
        fill(statuses, NO_ENVELOPE)
        return {index: requests[index]._complete(statuses) for index in chosen}
    if isinstance(statuses, list):
        statuses += [Status() for _ in chosen[len(statuses) :]]
    filled = [*statuses, *[None] * len(chosen)]
    return {index: requests[index]._complete(status) for index, status in zip(chosen, filled, strict=False)}


class Prequest(Request):
    """See `MPI.Prequest`. Within the simulation, it is created from the function that each `Start` calls."""

    __slots__ = ()

    def __new__(cls, request: Request | Callable[[], Request] | None = None) -> Self:
        """Return a copy of `request`, or a new inactive request."""
        if request is None or not callable(request):
            return super().__new__(cls, request)
        started = _Started()
        started.begin = request
        return cls._of(started)

    def Start(self) -> None:
        """See `MPI.Prequest.Start`."""
        started = self._operations()
        if started or not started.begin:
            raise MpiError("MPI_ERR_REQUEST: the request is still active")
        started += started.begin()._target

    @staticmethod
    def Startall(requests: Sequence[Prequest]) -> None:
        """See `MPI.Prequest.Startall`."""
        for index in range(len(requests)):
            Prequest.Start(requests[index])


CONSTANTS["REQUEST_NULL"] = Request()
