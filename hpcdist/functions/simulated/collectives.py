"""The simulated collectives. Each ends only when all ranks have started it, as MPI allows."""

from __future__ import annotations

import operator
import pickle
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.simulated.buffers import BYTE, blocks_of, elements_of, overlap, vector_of
from hpcdist.functions.simulated.communicators import Context
from hpcdist.functions.simulated.messages import Comm
from hpcdist.functions.simulated.requests import UNDEFINED, MpiError, Operation, Request
from hpcdist.functions.simulated.stubs import Imitation, require_simulated
from hpcdist.functions.simulated.world import current, unsupported

IN_PLACE = object()
COMM_TYPE_SHARED = 0

Parts = Callable[..., list[NDArray]]  # `blocks_of` or `vector_of`


class Op(Imitation):
    """A predefined operator, by its function for arrays and that for Python's objects."""

    def __init__(self, name: str, ufunc: np.ufunc, function: Callable[[Any, Any], Any]) -> None:
        self.name = name
        self.ufunc = ufunc
        self._function = function

    def __call__(self, x: Any, y: Any) -> Any:
        """Combine two objects."""
        return self._function(x, y)

    def Reduce_local(self, inbuf: Any, inoutbuf: Any) -> None:
        """See `MPI.Op.Reduce_local`."""
        total = elements_of(inoutbuf, is_written=True)
        self.ufunc(elements_of(inbuf), total, out=total)


OPS = {
    "SUM": Op("SUM", np.add, operator.add),
    "PROD": Op("PROD", np.multiply, operator.mul),
    "MAX": Op("MAX", np.maximum, max),
    "MIN": Op("MIN", np.minimum, min),
    "LAND": Op("LAND", np.logical_and, lambda x, y: x and y),
    "LOR": Op("LOR", np.logical_or, lambda x, y: x or y),
}
SUM = OPS["SUM"]


class Collective(Operation):
    """One rank's part in a collective. All ranks must agree on the `call` and its `details`.

    Attributes:
        parts: The parts of all ranks, once all have started theirs.
        offer: What this rank gives the others, besides the arrays that it has `sent`.
    """

    result: Any = None  # that of rank 0's part is shared by all

    def __init__(
        self,
        call: str,
        details: str,
        context: Context,
        offer: Any = None,
        reads: Sequence[NDArray] = (),
        writes: Sequence[NDArray] = (),
    ) -> None:
        super().__init__(call, details, reads, writes)
        self.offer = offer
        world = self.rank.world
        world.count_message(sum(array.nbytes for array in reads))
        if world.observe:
            world.observe(self, False)
        if overlap(reads, writes):
            text = f"{self.rank} passes overlapping buffers to {call} at {self.place}; pass MPI.IN_PLACE for one"
            self.rank.fail(f"overlap {self.place}", text)
        rank = context.ranks[self.rank.number]
        number = context.collectives[rank]
        context.collectives[rank] += 1
        self.parts: dict[int, Collective] = context.meetings.setdefault(number, {})
        first = next(iter(self.parts.values()), self)
        if str(first) != str(self):
            self.refuse(f"calls {self}", first, f"calls {first}")
        self.parts[rank] = self
        if len(self.parts) == len(context.members):
            for part in context.meetings.pop(number).values():
                part.allow_completion()

    def refuse(self, own: str, other: Collective, others: str) -> NoReturn:
        """End the call with a fault, because this rank and an `other` disagree."""
        self.rank.fail(
            f"mismatch {self.place}", f"{self.rank} {own} at {self.place}, but {other.rank} {others} at {other.place}"
        )

    def offers(self) -> list[Any]:
        """Wait for all ranks, and return their offers in rank order."""
        self.wait()
        return [self.parts[rank].offer for rank in range(len(self.parts))]


def _counted(array: NDArray) -> str:
    return f"{array.size} elements of {array.dtype}"


def _both_forms(name: str, start: Callable[..., Collective]) -> tuple[Callable[..., None], Callable[..., Request]]:
    """Return the blocking method `name` and the nonblocking one. They call `start` with their name and arguments."""

    def blocking(comm: Intracomm, *arguments: Any, **keywords: Any) -> None:
        start(comm, name, *arguments, **keywords).wait()

    def nonblocking(comm: Intracomm, *arguments: Any, **keywords: Any) -> Request:
        return Request(start(comm, f"I{name.lower()}", *arguments, **keywords))

    return blocking, nonblocking


def _parts_for(call: str) -> Parts:
    return vector_of if call.endswith("v") else blocks_of


class Intracomm(Comm):
    """See `MPI.Intracomm`."""

    def _root(self, root: int) -> str:
        if not 0 <= operator.index(root) < self.size:
            raise MpiError(f"MPI_ERR_ROOT: there is no rank {root} among {self.size}")
        return f"with root {root}"

    def _move(
        self, call: str, details: str, outgoing: Mapping[int, NDArray], incoming: Mapping[int, NDArray]
    ) -> Collective:
        """Start sending an array to each rank of `outgoing`, and receiving one from each rank of `incoming`."""
        distinct = {id(array): array for array in outgoing.values()}
        part = Collective(call, details, self._context, None, [*distinct.values()], [*incoming.values()])
        snapshots = dict(zip(distinct, part.sent, strict=True))
        part.offer = {dest: snapshots[id(array)] for dest, array in outgoing.items()}
        rank = self.rank

        def deliver() -> None:
            for source, target in incoming.items():
                data = part.parts[source].offer[rank]
                if data.nbytes != target.nbytes or (data.size and data.dtype != target.dtype != BYTE != data.dtype):
                    part.refuse(f"takes {_counted(target)} in {call}", part.parts[source], f"gives {_counted(data)}")
                target.view(BYTE)[...] = data.view(BYTE)

        part.deliver = deliver
        return part

    def _sum(
        self, call: str, details: str, op: Op, terms: NDArray, target: NDArray | None, start: int = 0
    ) -> Collective:
        """Start reducing `terms` in rank order. `target` gets the result from the element `start` on."""
        require_simulated(op)
        details = f"of {_counted(terms)} by {op.name} {details}".strip()
        part = Collective(call, details, self._context, None, [terms], [] if target is None else [target])

        def deliver() -> None:
            first = part.parts[0]
            if first.result is None:
                first.result = reduce(op.ufunc, (part.parts[rank].sent[0] for rank in range(len(part.parts))))
            if target is not None:
                target[...] = first.result[start : start + target.size]

        part.deliver = deliver
        return part

    def _barrier(self, call: str) -> Collective:
        return Collective(call, "", self._context)

    def _bcast(self, call: str, buf: Any, root: int = 0) -> Collective:
        if self.rank == root:
            return self._move(call, self._root(root), dict.fromkeys(range(self.size), elements_of(buf)), {})
        return self._move(call, self._root(root), {}, {root: elements_of(buf, is_written=True)})

    def _gather(self, call: str, sendbuf: Any, recvbuf: Any, root: int = 0) -> Collective:
        incoming = dict(enumerate(_parts_for(call)(recvbuf, self.size, True))) if self.rank == root else {}
        is_in_place = sendbuf is IN_PLACE and self.rank == root
        own = incoming[root].copy() if is_in_place else elements_of(sendbuf)
        return self._move(call, self._root(root), {root: own}, incoming)

    def _scatter(self, call: str, sendbuf: Any, recvbuf: Any, root: int = 0) -> Collective:
        outgoing = dict(enumerate(_parts_for(call)(sendbuf, self.size))) if self.rank == root else {}
        is_in_place = recvbuf is IN_PLACE and self.rank == root
        return self._move(call, self._root(root), outgoing, {} if is_in_place else {root: elements_of(recvbuf, True)})

    def _allgather(self, call: str, sendbuf: Any, recvbuf: Any) -> Collective:
        incoming = _parts_for(call)(recvbuf, self.size, True)
        own = incoming[self.rank].copy() if sendbuf is IN_PLACE else elements_of(sendbuf)
        return self._move(call, "", dict.fromkeys(range(self.size), own), dict(enumerate(incoming)))

    def _alltoall(self, call: str, sendbuf: Any, recvbuf: Any) -> Collective:
        incoming = _parts_for(call)(recvbuf, self.size, True)
        outgoing = [*map(np.copy, incoming)] if sendbuf is IN_PLACE else _parts_for(call)(sendbuf, self.size)
        return self._move(call, "", dict(enumerate(outgoing)), dict(enumerate(incoming)))

    def _reduce(self, call: str, sendbuf: Any, recvbuf: Any, op: Op = SUM, root: int = 0) -> Collective:
        if self.rank != root:
            return self._sum(call, self._root(root), op, elements_of(sendbuf), None)
        return self._sum(call, self._root(root), op, *_terms_and_target(sendbuf, recvbuf))

    def _allreduce(self, call: str, sendbuf: Any, recvbuf: Any, op: Op = SUM) -> Collective:
        return self._sum(call, "", op, *_terms_and_target(sendbuf, recvbuf))

    def _reduce_scatter(
        self, call: str, sendbuf: Any, recvbuf: Any, recvcounts: Sequence[int] | None = None, op: Op = SUM
    ) -> Collective:
        if recvcounts is None:
            unsupported(f"{call} without counts")
        counts = [*map(operator.index, recvcounts)]
        target = elements_of(recvbuf, is_written=True)
        terms = target.copy() if sendbuf is IN_PLACE else elements_of(sendbuf)
        if len(counts) != self.size or terms.size != sum(counts):
            raise ValueError(f"mismatch in {terms.size} elements and the counts {counts} of {self.size} ranks")
        if sendbuf is not IN_PLACE and target.size != counts[self.rank]:
            raise ValueError(f"mismatch in receive count {target.size} and this rank's count {counts[self.rank]}")
        return self._sum(
            call, f"in parts of {counts}", op, terms, target[: counts[self.rank]], sum(counts[: self.rank])
        )

    def _reduce_scatter_block(self, call: str, sendbuf: Any, recvbuf: Any, op: Op = SUM) -> Collective:
        blocks = blocks_of(recvbuf if sendbuf is IN_PLACE else sendbuf, self.size)
        target = blocks[0] if sendbuf is IN_PLACE else recvbuf
        return self._reduce_scatter(call, np.concatenate(blocks), target, [blocks[0].size] * self.size, op)

    Barrier, Ibarrier = _both_forms("Barrier", _barrier)
    Bcast, Ibcast = _both_forms("Bcast", _bcast)
    Gather, Igather = _both_forms("Gather", _gather)
    Gatherv, Igatherv = _both_forms("Gatherv", _gather)
    Scatter, Iscatter = _both_forms("Scatter", _scatter)
    Scatterv, Iscatterv = _both_forms("Scatterv", _scatter)
    Allgather, Iallgather = _both_forms("Allgather", _allgather)
    Allgatherv, Iallgatherv = _both_forms("Allgatherv", _allgather)
    Alltoall, Ialltoall = _both_forms("Alltoall", _alltoall)
    Alltoallv, Ialltoallv = _both_forms("Alltoallv", _alltoall)
    Reduce, Ireduce = _both_forms("Reduce", _reduce)
    Allreduce, Iallreduce = _both_forms("Allreduce", _allreduce)
    Reduce_scatter, Ireduce_scatter = _both_forms("Reduce_scatter", _reduce_scatter)
    Reduce_scatter_block, Ireduce_scatter_block = _both_forms("Reduce_scatter_block", _reduce_scatter_block)
    barrier = Barrier

    def _objects(self, call: str, details: str, obj: Any) -> list[bytes]:
        """Return the pickle of each rank's `obj`."""
        return Collective(call, details, self._context, pickle.dumps(obj, pickle.HIGHEST_PROTOCOL)).offers()

    def bcast(self, obj: Any, root: int = 0) -> Any:
        """See `MPI.Comm.bcast`."""
        return pickle.loads(self._objects("bcast", self._root(root), obj if self.rank == root else None)[root])

    def gather(self, sendobj: Any, root: int = 0) -> list[Any] | None:
        """See `MPI.Comm.gather`."""
        pickles = self._objects("gather", self._root(root), sendobj)
        return [*map(pickle.loads, pickles)] if self.rank == root else None

    def allgather(self, sendobj: Any) -> list[Any]:
        """See `MPI.Comm.allgather`."""
        return [*map(pickle.loads, self._objects("allgather", "", sendobj))]

    def _items(self, sendobj: Any) -> list[bytes]:
        items = [None] * self.size if sendobj is None else [*sendobj]
        if len(items) != self.size:
            raise ValueError(f"expecting {self.size} items, got {len(items)}")
        return [pickle.dumps(item, pickle.HIGHEST_PROTOCOL) for item in items]

    def scatter(self, sendobj: Any, root: int = 0) -> Any:
        """See `MPI.Comm.scatter`."""
        items = self._items(sendobj) if self.rank == root else None
        return pickle.loads(Collective("scatter", self._root(root), self._context, items).offers()[root][self.rank])

    def alltoall(self, sendobj: Any) -> list[Any]:
        """See `MPI.Comm.alltoall`."""
        offers = Collective("alltoall", "", self._context, self._items(sendobj)).offers()
        return [pickle.loads(items[self.rank]) for items in offers]

    def reduce(self, sendobj: Any, op: Callable[[Any, Any], Any] = SUM, root: int = 0) -> Any:
        """See `MPI.Comm.reduce`."""
        pickles = self._objects("reduce", self._root(root), sendobj)
        return reduce(op, map(pickle.loads, pickles)) if self.rank == root else None

    def allreduce(self, sendobj: Any, op: Callable[[Any, Any], Any] = SUM) -> Any:
        """See `MPI.Comm.allreduce`."""
        return reduce(op, map(pickle.loads, self._objects("allreduce", "", sendobj)))

    def _split(self, call: str, color: int, key: int) -> Intracomm:
        part = Collective(call, "", self._context, (operator.index(color), operator.index(key)))
        offers = part.offers()
        first = part.parts[0]
        if first.result is None:
            groups: dict[int, list[int]] = {}
            for rank in sorted(range(self.size), key=lambda rank: offers[rank][1]):
                groups.setdefault(offers[rank][0], []).append(self._context.members[rank])
            first.result = {color: Context(members) for color, members in groups.items() if color != UNDEFINED}
        return Intracomm(first.result.get(color))

    def Dup(self, info: object = None) -> Intracomm:
        """See `MPI.Comm.Dup`."""
        return self._split("Dup", 0, 0)

    Clone = Dup

    def Split(self, color: int = 0, key: int = 0) -> Intracomm:
        """See `MPI.Comm.Split`."""
        return self._split("Split", color, key)

    def Split_type(self, split_type: int, key: int = 0, info: object = None) -> Intracomm:
        """See `MPI.Comm.Split_type`."""
        require_simulated(split_type)
        rank = current()
        rank.world.asks_for_nodes = True
        return self._split("Split_type", UNDEFINED if split_type == UNDEFINED else rank.world.nodes[rank.number], key)

    def Abort(self, errorcode: int = 0) -> NoReturn:
        """End the call with a fault."""
        call = Operation("Abort", "")
        call.rank.fail(f"abort {call.place}", f"{call.rank} calls Abort({errorcode}) at {call.place}")


def _terms_and_target(sendbuf: Any, recvbuf: Any) -> tuple[NDArray, NDArray]:
    target = elements_of(recvbuf, is_written=True)
    terms = target.copy() if sendbuf is IN_PLACE else elements_of(sendbuf)
    if (terms.size, terms.dtype) != (target.size, target.dtype):
        raise ValueError(f"mismatch in sending {_counted(terms)} and receiving {_counted(target)}")
    return terms, target
