"""The simulated collectives, which include the constructors of communicators.

Each ends only when all ranks have started it, as MPI allows. In a random run, a rank may instead leave as soon as the
ranks from which it gets data have arrived.
"""

from __future__ import annotations

import math
import pickle
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial, reduce
from typing import Any, NoReturn, Self

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.simulated.buffers import (
    BYTE,
    Region,
    blocks_of,
    elements_of,
    overlap,
    region_of,
    require_predefined,
    vector_of,
)
from hpcdist.functions.simulated.communicators import Communicator, Context
from hpcdist.functions.simulated.groups import Group
from hpcdist.functions.simulated.handles import MpiError
from hpcdist.functions.simulated.messages import Comm
from hpcdist.functions.simulated.operators import SUM, Op, Reduction, counted, terms_and_target
from hpcdist.functions.simulated.requests import PROC_NULL, UNDEFINED, Operation, Prequest, Request
from hpcdist.functions.simulated.stubs import Stub, c_int, c_ints, require_simulated
from hpcdist.functions.simulated.topologies import DIST_GRAPH, GRAPH, Cartesian, Edges, Grid, Link
from hpcdist.functions.simulated.traced_memory import memory_of, refuse_collective
from hpcdist.functions.simulated.world import current, unsupported

IN_PLACE = object()
COMM_TYPE_SHARED = 0

Parts = Callable[..., Sequence[Region]]  # `blocks_of` or `vector_of`


class Collective(Operation):
    """One rank's part in a collective. All ranks must agree on the `call` and its `details`.

    Args:
        needs: The ranks from which this one gets data. Default: all.

    Attributes:
        parts: The parts that have been started, by rank.
        offer: What this rank gives the others, besides the arrays that it has `sent`.
    """

    result: Any = None  # that of rank 0's part is shared by all

    def __init__(
        self,
        call: str,
        details: str,
        context: Context,
        offer: Any = None,
        reads: Sequence[Region] = (),
        writes: Sequence[Region] = (),
        needs: Iterable[int] | None = None,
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
        may_leave_early = world.luck and world.luck.random() < world.buffered_share
        self._needs = {*needs} if needs is not None and may_leave_early else None
        if len(self.parts) == len(context.members):
            for part in context.meetings.pop(number).values():
                part.allow_completion()
        elif world.luck:
            for part in self.parts.values():
                if part._needs is not None and not part.can_complete and part._needs <= self.parts.keys():
                    part.allow_completion()

    def refuse(self, own: str, other: Collective, others: str) -> NoReturn:
        """End the call with a fault, because this rank and an `other` disagree."""
        self.rank.fail(
            f"mismatch {self.place}", f"{self.rank} {own} at {self.place}, but {other.rank} {others} at {other.place}"
        )

    def offers(self) -> dict[int, Any]:
        """Wait for the ranks that this one needs, and return the offers so far, in rank order."""
        self.wait()
        return {rank: self.parts[rank].offer for rank in sorted(self.parts)}


def _is_in_place(message: Any) -> bool:
    first = message[0] if isinstance(message, list | tuple) and message else message
    return message is None or first is IN_PLACE


def _pickled(obj: Any) -> bytes:
    return pickle.dumps(obj, pickle.HIGHEST_PROTOCOL)


def _forms(name: str, begin: Callable[..., Collective]) -> tuple[Callable[..., Any], ...]:
    """Return the blocking method `name`, the nonblocking and the persistent one. They pass `begin` their arguments."""

    def start(comm: Intracomm, call: str, *arguments: Any, **keywords: Any) -> Collective:
        for message in (*arguments, *keywords.values()):
            if memory_of(message[0] if isinstance(message, list | tuple) and message else message):
                refuse_collective(call)
        return begin(comm, call, *arguments, **keywords)

    def blocking(comm: Intracomm, *arguments: Any, **keywords: Any) -> None:
        start(comm, name, *arguments, **keywords).wait()

    def nonblocking(comm: Intracomm, *arguments: Any, **keywords: Any) -> Request:
        return Request(start(comm, f"I{name.lower()}", *arguments, **keywords))

    def persistent(comm: Intracomm, *arguments: Any, info: object = None, **keywords: Any) -> Prequest:
        if arguments and isinstance(arguments[-1], Stub):  # an `MPI.Info`
            arguments[-1].refuse()
        # The ranks may start their persistent collectives in different orders, so each has a context of its own.
        part = Collective(f"{name}_init", "", comm._context, Context(comm._context.members))
        own = Intracomm(part.offers()[0])
        own._context.locals[part.rank.number] = comm._local
        return Prequest(lambda: Request(start(own, f"{name}_init", *arguments, **keywords)))

    return blocking, nonblocking, persistent


def _parts_for(call: str) -> Parts:
    return vector_of if call.removesuffix("_init").endswith("v") else blocks_of


class Intracomm(Comm):
    """See `MPI.Intracomm`."""

    def _root(self, root: int) -> str:
        if not 0 <= c_int(root) < self.size:
            raise MpiError(f"MPI_ERR_ROOT: there is no rank {root} among {self.size}")
        return f"with root {c_int(root)}"

    def _move(
        self, call: str, details: str, outgoing: Mapping[int, Region], incoming: Mapping[int, Region]
    ) -> Collective:
        """Start sending an array to each rank of `outgoing`, and receiving one from each rank of `incoming`."""
        by_link = ({(peer, 0): array for peer, array in arrays.items()} for arrays in (outgoing, incoming))
        return self._move_over_links(call, details, *by_link)

    def _move_over_links(
        self, call: str, details: str, outgoing: Mapping[Link, Region], incoming: Mapping[Link, Region]
    ) -> Collective:
        distinct = {id(array): array for array in outgoing.values()}
        needs = (source for (source, _), target in incoming.items() if target.nbytes)
        part = Collective(call, details, self._context, None, [*distinct.values()], [*incoming.values()], needs)
        snapshots = dict(zip(distinct, part.sent, strict=True))
        part.offer = {link: snapshots[id(array)] for link, array in outgoing.items()}
        rank = self.rank

        def deliver() -> None:
            for (source, number), target in incoming.items():
                if not (other := part.parts.get(source)):  # this rank has left early, because the block is empty
                    continue
                data = other.offer.get((rank, number))
                if data is None:
                    part.refuse(f"takes {counted(target)} in {call}", other, "does not have it as a destination")
                if data.nbytes != target.nbytes or (data.size and data.dtype != target.dtype != BYTE != data.dtype):
                    part.refuse(f"takes {counted(target)} in {call}", other, f"gives {counted(data)}")
                target[...] = data.view(BYTE).view(target.dtype)

        part.deliver = deliver
        return part

    def _sum(
        self,
        call: str,
        details: str,
        reduction: Reduction,
        terms: NDArray,
        target: NDArray | None,
        order: Sequence[int],
        start: int = 0,
    ) -> Collective:
        """Start reducing the `terms` of the ranks in `order`. `target` gets the result from the element `start` on."""
        details = f"of {counted(terms)} by {reduction.rule.name} {details}".strip()
        writes = [] if target is None else [target]
        needs = order if target is not None and target.size else ()
        part = Collective(call, details, self._context, None, [terms], writes, needs)
        is_shared = "allreduce" in call.lower()

        def deliver() -> None:
            if target is None or not needs:
                return
            keeper = part.parts[0] if is_shared else part
            if keeper.result is None:
                blocks = (part.parts[rank].sent[0][start : start + target.size] for rank in order)
                keeper.result = reduce(reduction.combine, blocks)
            target[...] = keeper.result

        part.deliver = deliver
        return part

    def _order_from(self, first: int, reduction: Reduction) -> list[int]:
        """Return the order in which a sum for the rank `first` is added. In real libraries, it depends on that rank."""
        first = first if reduction.rule.commutes else 0
        return [*range(first, self.size), *range(first)]

    def _barrier(self, call: str) -> Collective:
        return Collective(call, "", self._context)

    def _bcast(self, call: str, buf: Any, root: int = 0) -> Collective:
        if self.rank == root:
            return self._move(call, self._root(root), dict.fromkeys(range(self.size), region_of(buf)), {})
        return self._move(call, self._root(root), {}, {root: region_of(buf, is_written=True)})

    def _gather(self, call: str, sendbuf: Any, recvbuf: Any, root: int = 0) -> Collective:
        incoming = dict(enumerate(_parts_for(call)(recvbuf, self.size, True))) if self.rank == root else {}
        is_in_place = _is_in_place(sendbuf) and self.rank == root
        own = incoming[root].copy() if is_in_place else region_of(sendbuf)
        return self._move(call, self._root(root), {root: own}, incoming)

    def _scatter(self, call: str, sendbuf: Any, recvbuf: Any, root: int = 0) -> Collective:
        outgoing = dict(enumerate(_parts_for(call)(sendbuf, self.size))) if self.rank == root else {}
        is_in_place = _is_in_place(recvbuf) and self.rank == root
        return self._move(call, self._root(root), outgoing, {} if is_in_place else {root: region_of(recvbuf, True)})

    def _allgather(self, call: str, sendbuf: Any, recvbuf: Any) -> Collective:
        incoming = _parts_for(call)(recvbuf, self.size, True)
        own = incoming[self.rank].copy() if _is_in_place(sendbuf) else region_of(sendbuf)
        return self._move(call, "", dict.fromkeys(range(self.size), own), dict(enumerate(incoming)))

    def _alltoall(self, call: str, sendbuf: Any, recvbuf: Any) -> Collective:
        incoming = _parts_for(call)(recvbuf, self.size, True)
        outgoing = (
            [block.copy() for block in incoming] if _is_in_place(sendbuf) else _parts_for(call)(sendbuf, self.size)
        )
        return self._move(call, "", dict(enumerate(outgoing)), dict(enumerate(incoming)))

    def _reduce(self, call: str, sendbuf: Any, recvbuf: Any, op: Op = SUM, root: int = 0) -> Collective:
        if self.rank != root:
            terms = elements_of(sendbuf)
            return self._sum(call, self._root(root), Reduction(op, sendbuf, terms.dtype), terms, None, ())
        reduction, terms, target = _operands(sendbuf, recvbuf, op)
        return self._sum(call, self._root(root), reduction, terms, target, self._order_from(self.rank, reduction))

    def _allreduce(self, call: str, sendbuf: Any, recvbuf: Any, op: Op = SUM) -> Collective:
        return self._sum(call, "", *_operands(sendbuf, recvbuf, op), range(self.size))

    def _scan(self, call: str, sendbuf: Any, recvbuf: Any, op: Op = SUM) -> Collective:
        return self._sum(call, "", *_operands(sendbuf, recvbuf, op), range(self.rank + 1))

    def _exscan(self, call: str, sendbuf: Any, recvbuf: Any, op: Op = SUM) -> Collective:
        return self._sum(call, "", *_operands(sendbuf, recvbuf, op), range(self.rank))

    def _reduce_scatter(
        self, call: str, sendbuf: Any, recvbuf: Any, recvcounts: Sequence[int] | None = None, op: Op = SUM
    ) -> Collective:
        target = elements_of(recvbuf, is_written=True)
        terms = target.copy() if _is_in_place(sendbuf) else elements_of(sendbuf)
        if recvcounts is None and not _is_in_place(sendbuf):
            recvcounts = self._objects(call, "without counts", target.size)
        counts = c_ints(recvcounts, self.size)  # type: ignore[arg-type]
        if terms.size != sum(counts):
            raise ValueError(f"mismatch in {terms.size} elements and the counts {counts} of {self.size} ranks")
        if terms.dtype != target.dtype or not (_is_in_place(sendbuf) or target.size == counts[self.rank]):
            raise ValueError(f"mismatch in receiving {counted(target)} and {counts[self.rank]} of {terms.dtype}")
        reduction = Reduction(op, recvbuf, terms.dtype)
        order = self._order_from(self.rank, reduction)
        start = sum(counts[: self.rank])
        return self._sum(call, f"in parts of {counts}", reduction, terms, target[: counts[self.rank]], order, start)

    def _reduce_scatter_block(self, call: str, sendbuf: Any, recvbuf: Any, op: Op = SUM) -> Collective:
        message = recvbuf if _is_in_place(sendbuf) else sendbuf
        require_predefined(message)
        blocks = [block[...] for block in blocks_of(message, self.size)]
        target = blocks[0] if _is_in_place(sendbuf) else recvbuf
        return self._reduce_scatter(call, np.concatenate(blocks), target, [blocks[0].size] * self.size, op)

    Barrier, Ibarrier, Barrier_init = _forms("Barrier", _barrier)
    Bcast, Ibcast, Bcast_init = _forms("Bcast", _bcast)
    Gather, Igather, Gather_init = _forms("Gather", _gather)
    Gatherv, Igatherv, Gatherv_init = _forms("Gatherv", _gather)
    Scatter, Iscatter, Scatter_init = _forms("Scatter", _scatter)
    Scatterv, Iscatterv, Scatterv_init = _forms("Scatterv", _scatter)
    Allgather, Iallgather, Allgather_init = _forms("Allgather", _allgather)
    Allgatherv, Iallgatherv, Allgatherv_init = _forms("Allgatherv", _allgather)
    Alltoall, Ialltoall, Alltoall_init = _forms("Alltoall", _alltoall)
    Alltoallv, Ialltoallv, Alltoallv_init = _forms("Alltoallv", _alltoall)
    Reduce, Ireduce, Reduce_init = _forms("Reduce", _reduce)
    Allreduce, Iallreduce, Allreduce_init = _forms("Allreduce", _allreduce)
    Reduce_scatter, Ireduce_scatter, Reduce_scatter_init = _forms("Reduce_scatter", _reduce_scatter)
    Reduce_scatter_block, Ireduce_scatter_block, Reduce_scatter_block_init = _forms(
        "Reduce_scatter_block", _reduce_scatter_block
    )
    Scan, Iscan, Scan_init = _forms("Scan", _scan)
    Exscan, Iexscan, Exscan_init = _forms("Exscan", _exscan)
    barrier = Barrier

    def _objects(self, call: str, details: str, obj: Any, sources: Sequence[int] | None = None) -> list[Any]:
        """Return a copy of the `obj` of each rank in `sources`, by default of all."""
        offers = Collective(call, details, self._context, _pickled(obj), needs=sources).offers()
        return [pickle.loads(offers[rank]) for rank in (offers if sources is None else sources)]

    def bcast(self, obj: Any, root: int = 0) -> Any:
        """See `MPI.Comm.bcast`."""
        return self._objects("bcast", self._root(root), obj if self.rank == root else None, [c_int(root)])[0]

    def gather(self, sendobj: Any, root: int = 0) -> list[Any] | None:
        """See `MPI.Comm.gather`."""
        return self._objects("gather", self._root(root), sendobj, None if self.rank == root else ()) or None

    def allgather(self, sendobj: Any) -> list[Any]:
        """See `MPI.Comm.allgather`."""
        return self._objects("allgather", "", sendobj)

    def _items(self, sendobj: Any, count: int) -> list[bytes]:
        items = [None] * count if sendobj is None else [*sendobj]
        if len(items) != count:
            raise ValueError(f"expecting {count} items, got {len(items)}")
        return [*map(_pickled, items)]

    def scatter(self, sendobj: Any, root: int = 0) -> Any:
        """See `MPI.Comm.scatter`."""
        items = self._items(sendobj, self.size) if self.rank == root else None
        offers = Collective("scatter", self._root(root), self._context, items, needs=[root]).offers()
        return pickle.loads(offers[root][self.rank])

    def alltoall(self, sendobj: Any) -> list[Any]:
        """See `MPI.Comm.alltoall`."""
        offers = Collective("alltoall", "", self._context, self._items(sendobj, self.size)).offers()
        return [pickle.loads(items[self.rank]) for items in offers.values()]

    def reduce(self, sendobj: Any, op: Callable[[Any, Any], Any] = SUM, root: int = 0) -> Any:
        """See `MPI.Comm.reduce`. mpi4py itself combines the objects, in rank order for any root."""
        objects = self._objects("reduce", self._root(root), sendobj, None if self.rank == root else ())
        return reduce(op, objects) if objects else None

    def allreduce(self, sendobj: Any, op: Callable[[Any, Any], Any] = SUM) -> Any:
        """See `MPI.Comm.allreduce`."""
        return reduce(op, self._objects("allreduce", "", sendobj))

    def scan(self, sendobj: Any, op: Callable[[Any, Any], Any] = SUM) -> Any:
        """See `MPI.Intracomm.scan`."""
        return reduce(op, self._objects("scan", "", sendobj, range(self.rank + 1)))

    def exscan(self, sendobj: Any, op: Callable[[Any, Any], Any] = SUM) -> Any:
        """See `MPI.Intracomm.exscan`."""
        objects = self._objects("exscan", "", sendobj, range(self.rank))
        return reduce(op, objects) if objects else None

    def _start_split(self, call: str, details: str, color: int, key: float, adopt: Callable[..., None]) -> Collective:
        """Start forming a context for each `color`. `adopt` gets that of this rank, if any, and the user's place."""
        members = self._context.members
        part = Collective(call, details, self._context, (color, key))

        def deliver() -> None:
            first = part.parts[0]
            if first.result is None:
                groups: dict[int, list[int]] = {}
                for rank in sorted(part.parts, key=lambda rank: (part.parts[rank].offer[1], rank)):
                    groups.setdefault(part.parts[rank].offer[0], []).append(members[rank])
                first.result = {color: Context(members) for color, members in groups.items()}
            if color != UNDEFINED:
                adopt(first.result[color], part.place)

        part.deliver = deliver
        return part

    def _split(
        self, call: str, color: int, key: float = 0, kind: Any = None, topology: Any = None, details: str = ""
    ) -> Any:
        """Return a new communicator of the class `kind`, by default without a topology."""
        comm = (kind or Intracomm)()
        self._start_split(call, details, color, key, partial(comm._adopt, kind=type(comm), topology=topology)).wait()
        return comm

    def _start_dup(self, call: str) -> tuple[Self, Collective]:
        comm = type(self).__new__(type(self))  # mpi4py does not call a subclass's `__init__` either
        local = self._local
        attributes = self._copied_attributes()

        def adopt(context: Context, place: str) -> None:
            comm._adopt(context, place, local.kind, local.topology)
            comm._local.attributes = attributes

        return comm, self._start_split(call, "", 0, 0, adopt)

    def Dup(self, info: object = None) -> Self:
        """See `MPI.Comm.Dup`."""
        comm, part = self._start_dup("Dup")
        part.wait()
        return comm

    Clone = Dup

    def Idup(self, info: object = None) -> tuple[Self, Request]:
        """See `MPI.Comm.Idup`."""
        comm, part = self._start_dup("Idup")
        return comm, Request(part)

    def Split(self, color: int = 0, key: int = 0) -> Intracomm:
        """See `MPI.Comm.Split`."""
        if c_int(color) < 0 and color != UNDEFINED:
            raise MpiError(f"MPI_ERR_ARG: the color {color} is negative; pass MPI.UNDEFINED to leave a rank out")
        return self._split("Split", c_int(color), c_int(key))

    def Split_type(self, split_type: int, key: int = 0, info: object = None) -> Intracomm:
        """See `MPI.Comm.Split_type`."""
        require_simulated(split_type)
        if split_type not in (COMM_TYPE_SHARED, UNDEFINED):
            unsupported(f"Split_type with the type {split_type}")
        rank = current()
        rank.world.asks_for_nodes = True
        color = UNDEFINED if split_type == UNDEFINED else rank.world.nodes[rank.number]
        return self._split("Split_type", color, c_int(key))

    def _create(self, call: str, group: Group) -> Intracomm:
        is_member = group.rank != UNDEFINED
        comm = self._split(call, min(group._members) if is_member else UNDEFINED, group.rank)
        if is_member and comm._context.members != group._members:
            raise MpiError(f"MPI_ERR_GROUP: the members of a group must all pass that group to {call}")
        return comm

    def Create(self, group: Group) -> Intracomm:
        """See `MPI.Comm.Create`."""
        return self._create("Create", group)

    def Create_group(self, group: Group, tag: int = 0) -> Intracomm:
        """See `MPI.Intracomm.Create_group`."""
        if group.rank == UNDEFINED:
            return Intracomm()
        meeting = self._context.subgroups.setdefault((group._members, c_int(tag)), Context(group._members))
        return Intracomm(meeting)._create("Create_group", group)

    def _with_topology(self, call: str, details: str, size: int, reorder: bool, kind: type, topology: Any) -> Any:
        """Return a communicator of the first `size` ranks. If it may `reorder`, a random run shuffles them."""
        if not 0 < size <= self.size:
            raise MpiError(f"MPI_ERR_ARG: a topology of {size} ranks does not fit into {self.size}")
        world = current().world
        if reorder:
            world.note_race(f"{call} with reorder=True")
        key = world.luck.random() if reorder and world.luck else 0
        return self._split(call, 0 if self.rank < size else UNDEFINED, key, kind, topology, details)

    def Create_cart(self, dims: Sequence[int], periods: Any = None, reorder: bool = False) -> Cartcomm:
        """See `MPI.Intracomm.Create_cart`."""
        dims = c_ints(dims)
        if periods is None or isinstance(periods, bool):
            periods = [bool(periods)] * len(dims)
        grid = Grid(dims, [int(period != 0) for period in c_ints(periods, len(dims))])
        if min(dims, default=1) < 1:
            raise MpiError(f"MPI_ERR_DIMS: the dimensions {dims} are not all positive")
        details = f"of {dims} with periods {grid.periods}"
        return self._with_topology("Create_cart", details, math.prod(dims), reorder, Cartcomm, grid)

    def Create_graph(self, index: Sequence[int], edges: Sequence[int], reorder: bool = False) -> Graphcomm:
        """See `MPI.Intracomm.Create_graph`."""
        ends = c_ints(index)
        edges = c_ints(edges)
        if ends[0] == 0 and ends[-1] == len(edges):  # mpi4py's extension
            del ends[0]
        details = f"of {ends} and {edges}"
        comm = self._with_topology("Create_graph", details, len(ends), reorder, Graphcomm, None)
        if comm:
            neighbors = edges[[0, *ends][comm.rank] : ends[comm.rank]]
            comm._local.topology = comm._checked_edges(neighbors, neighbors)
        return comm

    def Create_dist_graph_adjacent(
        self,
        sources: Sequence[int] | None,
        destinations: Sequence[int] | None,
        sourceweights: object = None,
        destweights: object = None,
        info: object = None,
        reorder: bool = False,
    ) -> Distgraphcomm:
        """See `MPI.Intracomm.Create_dist_graph_adjacent`."""
        if reorder or sourceweights is not None or destweights is not None:
            unsupported("a distributed graph with weights or reorder=True")
        edges = self._checked_edges(*(c_ints(() if peers is None else peers) for peers in (sources, destinations)))
        return self._split("Create_dist_graph_adjacent", 0, 0, Distgraphcomm, edges)

    def _checked_edges(self, sources: list[int], destinations: list[int]) -> Edges:
        if invalid := [peer for peer in sources + destinations if not 0 <= peer < self.size]:
            raise MpiError(f"MPI_ERR_RANK: there is no rank {invalid[0]} among {self.size}")
        return Edges(sources, destinations)

    def Abort(self, errorcode: int = 0) -> NoReturn:
        """End the call with a fault."""
        call = Operation("Abort", "")
        call.rank.fail(f"abort {call.place}", f"{call.rank} calls Abort({errorcode}) at {call.place}")


Communicator._plain = Intracomm


def _operands(sendbuf: Any, recvbuf: Any, op: Op) -> tuple[Reduction, NDArray, NDArray]:
    """Return the reduction, its terms and its target."""
    if _is_in_place(sendbuf):
        sendbuf = elements_of(recvbuf).copy()
    terms, target = terms_and_target(sendbuf, recvbuf)
    return Reduction(op, recvbuf, terms.dtype), terms, target


class Intercomm(Comm):
    """See `MPI.Intercomm`. It is there for `isinstance`."""

    def __new__(cls, *arguments: object, **keywords: object) -> Self:
        """Give no verdict."""
        unsupported("MPI.Intercomm")


class Topocomm(Intracomm):
    """See `MPI.Topocomm`."""

    def __new__(cls, comm: Any = None) -> Self:
        """Return another reference to `comm`, which must have a topology of this kind."""
        new = super().__new__(cls, comm)
        if new and (new.topology == UNDEFINED or cls._topology_kind not in (UNDEFINED, new.topology)):
            raise TypeError(f"expecting a communicator with the topology of a {cls.__name__}")
        return new

    @property
    def _links(self) -> tuple[list[Link], list[Link]]:
        return self._local.topology.links(self.rank)

    inedges = property(lambda self: [peer for peer, _ in self._links[0]])
    outedges = property(lambda self: [peer for peer, _ in self._links[1]])
    inoutedges = property(lambda self: (self.inedges, self.outedges))
    indegree = property(lambda self: len(self.inedges))
    outdegree = property(lambda self: len(self.outedges))
    degrees = property(lambda self: (self.indegree, self.outdegree))

    def _neighbor(self, call: str, sendbuf: Any, recvbuf: Any) -> Collective:
        sources, destinations = self._local.topology.links(self.rank)

        def by_link(links: list[Link], message: Any, is_written: bool = False) -> dict[Link, Region]:
            if "allgather" in call and not is_written:
                arrays: Sequence[Region] = [region_of(message)] * len(links)
            else:
                arrays = _parts_for(call)(message, len(links), is_written) if links else []
            return {link: array for link, array in zip(links, arrays, strict=True) if link[0] != PROC_NULL}

        return self._move_over_links(call, "", by_link(destinations, sendbuf), by_link(sources, recvbuf, True))

    Neighbor_allgather, Ineighbor_allgather, Neighbor_allgather_init = _forms("Neighbor_allgather", _neighbor)
    Neighbor_allgatherv, Ineighbor_allgatherv, Neighbor_allgatherv_init = _forms("Neighbor_allgatherv", _neighbor)
    Neighbor_alltoall, Ineighbor_alltoall, Neighbor_alltoall_init = _forms("Neighbor_alltoall", _neighbor)
    Neighbor_alltoallv, Ineighbor_alltoallv, Neighbor_alltoallv_init = _forms("Neighbor_alltoallv", _neighbor)

    def _neighbor_objects(self, call: str, sendobj: Any) -> list[Any]:
        sources, destinations = self._links
        items = dict(zip(destinations, self._items(sendobj, len(destinations)), strict=True))
        offers = Collective(call, "", self._context, items, needs={*self.inedges} - {PROC_NULL}).offers()
        rank = self.rank
        return [None if peer == PROC_NULL else pickle.loads(offers[peer][rank, number]) for peer, number in sources]

    def neighbor_allgather(self, sendobj: Any) -> list[Any]:
        """See `MPI.Topocomm.neighbor_allgather`."""
        return self._neighbor_objects("neighbor_allgather", [sendobj] * self.outdegree)

    def neighbor_alltoall(self, sendobj: Any) -> list[Any]:
        """See `MPI.Topocomm.neighbor_alltoall`."""
        return self._neighbor_objects("neighbor_alltoall", sendobj)


class Cartcomm(Cartesian, Topocomm):
    """See `MPI.Cartcomm`."""

    def Sub(self, remain_dims: Sequence[bool]) -> Cartcomm:
        """See `MPI.Cartcomm.Sub`."""
        dims, periods, coords = self.topo
        kept = [axis for axis, remains in enumerate(c_ints(remain_dims, len(dims))) if remains]
        corner = self._local.topology.rank_at([0 if axis in kept else coord for axis, coord in enumerate(coords)])
        grid = Grid([dims[axis] for axis in kept], [periods[axis] for axis in kept])
        return self._split("Sub", corner, 0, Cartcomm, grid, f"of the dimensions {kept}")


class Graphcomm(Topocomm):
    """See `MPI.Graphcomm`."""

    _topology_kind = GRAPH
    neighbors = Topocomm.outedges
    nneighbors = Topocomm.outdegree

    def Get_neighbors(self, rank: int) -> list[int]:
        """See `MPI.Graphcomm.Get_neighbors`."""
        return self.neighbors if rank == self.rank else unsupported("the neighbors of another rank")

    def Get_neighbors_count(self, rank: int) -> int:
        """See `MPI.Graphcomm.Get_neighbors_count`."""
        return len(self.Get_neighbors(rank))


class Distgraphcomm(Topocomm):
    """See `MPI.Distgraphcomm`."""

    _topology_kind = DIST_GRAPH

    def Get_dist_neighbors(self) -> tuple[list[int], list[int], None]:
        """See `MPI.Distgraphcomm.Get_dist_neighbors`."""
        return self.inedges, self.outedges, None

    def Get_dist_neighbors_count(self) -> tuple[int, int, bool]:
        """See `MPI.Distgraphcomm.Get_dist_neighbors_count`."""
        return self.indegree, self.outdegree, False
