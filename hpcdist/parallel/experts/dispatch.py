"""Tokens on their way to the experts that they chose, on other ranks, and what these make of them on its way back.

A token travels once to each node that has any of its experts, and lies there in memory that the ranks of the node
share, where those with an expert for it read it. On the way back the rank of an expert adds up what its experts made of
a token, the rank with which the token lies adds up these sums, and the one that sent it those of all nodes. Sums are
taken in one order, so that results are the same whenever messages come: of the experts of the rank with which a token
lies, of the other ranks of its node, and of nodes.

Where the inputs of experts lie in shared memory themselves (`Batch.shared`), the rank with which a token lies writes it
there, and reads what was made of it there: the same sums, without any copy in between.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import DTypeLike, NDArray

from hpcdist.device import accelerator_of, problem_with
from hpcdist.errors import ArgumentError
from hpcdist.kernels.reduce import DTYPES
from hpcdist.kernels.rows import Sums, spread_rows, sum_rows
from hpcdist.mpi.collective_errors import agree_on, raise_together, who_says
from hpcdist.parallel.experts.plan import Choices, Copies, NodePlan, choices_of, present
from hpcdist.parallel.experts.workspace import Rows, Workspace
from hpcdist.transport.exchange import exchange_sparsely, exchanging
from hpcdist.transport.mpi import transport_of
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until

Array = Any  # of NumPy or CuPy


class Dispatcher:
    """The experts of a layer, shared out over ranks.

    Its batches travel one after the other. For some that travel at the same time, make one for each.

    Attributes:
        mine: This rank's experts.
        peers: The rank of each node with which tokens of this rank lie; on its own node that is itself.
        node_of: The node of each expert.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        experts: int,
        width: int,
        dtype: DTypeLike = np.float32,
        topology: Sequence[int] | None = None,
    ) -> None:
        """Collective.

        Args:
            comm: The ranks.
            experts: How many there are in all; each rank has the next near-equal part.
            width: Elements of a token.
            dtype: Of these.
            topology: The node of each rank, whose ranks share memory; as it is if None. Where each rank has a node of
                its own, all tokens travel in messages, once to each rank.

        Raises:
            AgreedError: on all ranks alike, if they do not mean the same, or ranks of one node share no memory.
        """
        self.transport = transport_of(comm)
        size, rank = self.transport.size, self.transport.rank
        nodes = [*(self.transport.topology if topology is None else topology)]
        self.experts, self.width, self.dtype = experts, width, np.dtype(dtype)
        agree_on(self.transport.comm, {"experts": experts, "width": width, "dtype": self.dtype, "topology": nodes})
        if problem := self._problem(nodes):
            raise ArgumentError(problem)
        offsets = [experts * each // size for each in range(size + 1)]
        self.mine = range(offsets[rank], offsets[rank + 1])
        owner = np.repeat(np.arange(size), np.diff(offsets))
        numbers, node = np.unique(nodes, return_inverse=True)
        members = [np.flatnonzero(node == number) for number in range(len(numbers))]
        together: Any = self.transport.comm.Split(int(node[rank]), rank)
        self._comm: MPI.Intracomm = together
        self.room, self.inputs = (Workspace(transport_of(self._comm)) for _ in range(2))
        self.copies, self.totals = (Rows(width, self.dtype) for _ in range(2))
        self.peers = [int(ranks[self.room.me % len(ranks)]) for ranks in members]
        self.node_of = node[owner]
        self.member = np.where(
            self.node_of == node[rank], np.searchsorted(members[node[rank]], owner), self.room.node.size
        )
        self.tag = self.transport.take_tag()

    def _problem(self, nodes: list[int]) -> str | None:
        """What is wrong with the arguments, which are the same on all ranks."""
        if self.dtype not in DTYPES.values() or self.dtype.kind == "i":
            return f"tokens are floats, not {self.dtype}"
        if self.experts < 1 or self.width < 1:
            return f"there must be an expert, and an element of a token, not {self.experts} and {self.width}"
        real = self.transport.topology
        if len(nodes) != len(real) or len({*zip(nodes, real, strict=True)}) > len({*nodes}):
            return f"the topology must be a node for each of {len(real)} ranks, whose ranks share memory, not {nodes}"
        return None

    def route(self, experts: Array, weights: Array) -> Batch:
        """Collective: say where the tokens of a micro-batch go. A rank may have none.

        Args:
            experts: [tokens, top_k]; top_k is the same on all ranks.
            weights: [tokens, top_k], of what each expert makes of the token.

        Raises:
            AgreedError: on all ranks alike, if there is no such expert.
        """
        chosen, weights, wrong = _on_host(experts), _on_host(weights), None
        if chosen.ndim != 2 or chosen.shape != weights.shape or not chosen.shape[1] or chosen.dtype.kind not in "iu":
            told = [f"{each.dtype}{list(each.shape)}" for each in (chosen, weights)]
            wrong = f"experts must be integers, and weights floats, [tokens, top_k]; not {' and '.join(told)}"
        elif chosen.size and not 0 <= chosen.min() <= chosen.max() < self.experts:
            wrong = f"experts are 0..{self.experts - 1}, not {chosen.min()}..{chosen.max()}"
        self.agree(wrong, 0 if wrong else chosen.shape[1])
        return Batch(self, choices_of(chosen, weights))

    def agree(self, wrong: str | None, top_k: int = 0, shared: bool = False) -> bool:
        """Collective: go on if nothing is wrong on any rank, and top_k is the same. Then nobody uses the room any more.

        Returns:
            Whether all ranks say `shared`.

        Raises:
            ArgumentError: on all ranks alike.
        """
        most, transport = np.array([wrong is not None, top_k, -top_k, not shared]), self.transport
        request = transport.comm.Iallreduce(MPI.IN_PLACE, most, MPI.MAX)
        with watchdog.waiting(f"rank {transport.rank} of {transport.size} waits for all ranks to go on with tokens"):
            wait_until(request.Test)
        if most[0] or most[1] != -most[2]:
            raise_together(transport.exchange(wrong, "say what is wrong"), ArgumentError)
            said = transport.exchange(f"top_k is {top_k}", "say what they mean")
            raise ArgumentError(f"all ranks must have the same. {who_says(said)}")
        return not most[3]

    def close(self) -> None:
        """Collective: give back memory and messages."""
        self.agree(None)
        self.room.free()
        self.inputs.free()
        self._comm.Free()
        self.transport.return_tag(self.tag)


class Batch:
    """The tokens of a micro-batch, and where they go; made by `Dispatcher.route`. What moves them is collective.

    `combine` without weights is the transpose of `dispatch`, so that each is the backward pass of the other.

    Attributes:
        experts: [inputs], for which of this rank's experts each input is; ascending.
        sent: By rank, which tokens travel to it; those of this rank itself stay.
    """

    def __init__(self, dispatcher: Dispatcher, choices: Choices) -> None:
        transport, room = dispatcher.transport, dispatcher.room
        goes = present(dispatcher.node_of[choices[:, 0]], len(dispatcher.peers))
        self.sent = {peer: np.flatnonzero(its) for peer, its in zip(dispatcher.peers, goes.T, strict=True)}
        messages = {peer: choices[its] for peer, its in self.sent.items()}
        held = {transport.rank: messages.pop(transport.rank)}
        if messages:
            sent = {peer: each for peer, each in messages.items() if each.size}
            came = exchange_sparsely(transport.comm, sent, dispatcher.tag)
            held |= {source: each.view(np.int32).reshape(-1, *choices.shape[1:]) for source, each in came.items()}
        held = dict(sorted(held.items()))
        self._dispatcher, self._shape, self._me = dispatcher, choices[:, 0].shape, transport.rank
        self._held, self._back, self._copies = _parts(held), _parts(self.sent), Copies.of(goes)
        told = room.node.exchange(np.concatenate([*held.values()]), "say which tokens lie with them")
        self._plan, self._count = NodePlan(told, dispatcher.member, room.me), len(told[room.me])
        self.experts = self._plan.experts

    @property
    def weights(self) -> NDArray[np.float32]:
        """[inputs], of what the expert makes of each."""
        return self._plan.weights

    def shared(self) -> NDArray:
        """Collective: memory [inputs, width] that the ranks of the node share, for `dispatch(out=...)` and `combine`.

        If all ranks give theirs, tokens are copied once only. All batches of a dispatcher get the same memory, so what
        a backward pass will need cannot stay there.

        Raises:
            AgreedError: on all ranks alike, if there is no room in shared memory.
        """
        dispatcher, room = self._dispatcher, self._dispatcher.inputs
        dispatcher.agree(room.reserve(int(self._plan.inputs.max()) * dispatcher.width * dispatcher.dtype.itemsize))
        return self._memories(room)[room.me][: len(self.experts)]

    def by_expert(self) -> Iterator[tuple[int, slice]]:
        """This rank's experts, each with its part of the inputs, which may be empty."""
        mine = self._dispatcher.mine
        ends = np.searchsorted(self.experts, [*mine, mine.stop]).tolist()
        yield from zip(mine, (slice(*both) for both in pairwise(ends)), strict=True)

    def dispatch(self, x: Array, out: NDArray | None = None) -> Array:
        """Bring tokens to their experts.

        Args:
            x: [tokens, width].
            out: Host memory for the result, [inputs or more, width]; new if None.

        Returns:
            [inputs, width], in the order of `experts`.

        Raises:
            AgreedError: on all ranks alike, if an array does not fit, or there is no room in shared memory.
        """
        rows, shared = self._checked("x", x, self._shape[0], out, len(self.experts), out)
        room, plan, inputs = self._dispatcher.room, self._plan, self._memory(len(self.experts), out)
        if shared:
            alone, memories = len(self.sent) == 1, self._memories(self._dispatcher.inputs)
            parts = ((memories[member], its) for member, its in plan.by_member.items())
            spread_rows(rows if alone else self._bring(rows), *parts)
            self._dispatcher.inputs.meet()
        else:
            self._bring(rows)
            room.meet()
            for memory, its in zip(self._memories(room), plan.by_holder, strict=True):
                spread_rows(memory[: len(its.terms)], (inputs, its))
        return _like(x, inputs)

    def _bring(self, rows: NDArray) -> NDArray:
        """Send tokens to the nodes of their experts; returns those that lie with this rank, in its room."""
        room = self._dispatcher.room
        memory = self._memories(room)[room.me][: self._count]
        held = {source: memory[part] for source, part in self._held.items()}
        leaving = {peer: self._dispatched()[part] for peer, part in self._back.items() if peer != self._me}
        for peer, copies in leaving.items():
            np.take(rows, self.sent[peer], axis=0, out=copies, mode="clip")
        with exchanging(self._dispatcher.transport, leaving, held, self._dispatcher.tag):
            np.take(rows, self.sent[self._me], axis=0, out=held[self._me], mode="clip")
        return memory

    def combine(self, outputs: Array, weighted: bool = True, out: NDArray | None = None) -> Array:
        """Bring what experts made of tokens back, and add it up.

        Args:
            outputs: [inputs, width], in the order of `experts`.
            weighted: Whether each is taken times its weight.
            out: Host memory for the result, [tokens or more, width]; new if None.

        Returns:
            [tokens, width].

        Raises:
            AgreedError: as `dispatch`.
        """
        rows, shared = self._checked("outputs", outputs, len(self.experts), out, self._shape[0], outputs)
        found, alone = self._memory(self._shape[0], out), len(self.sent) == 1  # on this node
        totals = found if alone else self._dispatcher.totals.first(self._count)
        if shared:
            self._sum_in_place(totals, weighted)
        else:
            self._sum_partials(totals, rows, weighted)
        if not alone:
            self._bring_back(totals, found)
        return _like(outputs, found)

    def _sum_in_place(self, totals: NDArray, weighted: bool) -> None:
        """Add up what the node's experts made of the tokens that lie with this rank, where it lies."""
        room = self._dispatcher.inputs
        memories = self._memories(room)
        room.meet()
        sum_rows(totals, *((memories[each], _weighted(its, weighted)) for each, its in self._plan.by_member.items()))
        room.meet()  # after which each may write to its memory again

    def _sum_partials(self, totals: NDArray, rows: NDArray, weighted: bool) -> None:
        """The same where ranks cannot read each other's outputs: each adds up its own, for the others to read."""
        room, plan = self._dispatcher.room, self._plan
        memories = self._memories(room)
        for holder, first, its in plan.given:
            sum_rows(memories[holder][first : first + len(its.terms)], (rows, _weighted(its, weighted)))
        room.meet()
        own = rows, _weighted(plan.by_holder[room.me], weighted)
        sum_rows(totals, own, *((memories[room.me], its) for its in plan.taken))

    def _bring_back(self, totals: NDArray, found: NDArray) -> None:
        """Add up what there is of this rank's tokens on all nodes."""
        copies = self._dispatched()
        leaving = {source: totals[part] for source, part in self._held.items()}
        coming = {peer: copies[part] for peer, part in self._back.items()}
        with exchanging(self._dispatcher.transport, leaving, coming, self._dispatcher.tag):
            coming[self._me][:] = leaving[self._me]
        sum_rows(found, (copies, self._copies.sums))

    def weight_gradient(self, slopes: Array) -> Array:
        """Bring the loss by the inputs' weights back to where the weights were made.

        Args:
            slopes: [inputs], for each the sum of the expert's output times the loss by the sum that it went into.

        Returns:
            [tokens, top_k] as float32.
        """
        room, plan, top_k, mine = self._dispatcher.room, self._plan, self._shape[1], _on_host(slopes)
        fits = mine.shape == self.experts.shape
        self._dispatcher.agree(None if fits else f"slopes must be {[*self.experts.shape]}, not {[*mine.shape]}")
        found = np.zeros(plan.ends[-1] * top_k, np.float32)
        for choices, its in room.node.exchange((plan.choices, mine), "say how much weights matter"):
            found[choices] = its
        held = found.reshape(-1, top_k)[plan.ends[room.me] :]
        leaving = {source: held[part] for source, part in self._held.items()}
        coming = {peer: np.empty((len(its), top_k), np.float32) for peer, its in self.sent.items()}
        with exchanging(self._dispatcher.transport, leaving, coming, self._dispatcher.tag):
            coming[self._me][:] = leaving[self._me]
        total = np.zeros(self._shape, np.float32)
        for peer, its in self.sent.items():
            total[its] += coming[peer]  # zeros but for the choices of that node
        return _like(slopes, total)

    def _checked(
        self, name: str, array: Array, count: int, out: NDArray | None, most: int, of_experts: Array
    ) -> tuple[NDArray, bool]:
        """Collective: see that an array of `count` rows, and `out` of `most` or more, fit on all ranks.

        Returns:
            The array in host memory, and whether `of_experts` is the memory of `shared` on all ranks.
        """
        width, dtype = self._dispatcher.width, self._dispatcher.dtype
        # each time, as the room is gone if it could not grow for a later batch
        lacking = self._dispatcher.room.reserve(self._plan.rows * width * dtype.itemsize)
        wrong = lacking or problem_with(name, array, writable=False)
        rows = np.empty(0) if wrong else _on_host(array)
        if not wrong and (rows.shape != (count, width) or rows.dtype != dtype):
            wrong = f"{name} must be {dtype}{[count, width]}, not {rows.dtype}{list(rows.shape)}"
        if not wrong and out is not None:
            wrong = problem_with("out", out, writable=True)
            if not wrong and (len(out) < most or out.shape[1:] != (width,) or out.dtype != dtype):
                wrong = f"out must be {dtype}{[most, width]} or have more rows, not {out.dtype}{list(out.shape)}"
        return rows, self._dispatcher.agree(wrong, shared=self._dispatcher.inputs.begins(of_experts))

    def _memories(self, room: Workspace) -> list[NDArray]:
        """What each rank of the node has of a room, as rows."""
        width, dtype = self._dispatcher.width, self._dispatcher.dtype
        return [np.ndarray((part.size // (width * dtype.itemsize), width), dtype, part) for part in room.parts]

    def _memory(self, rows: int, out: NDArray | None) -> NDArray:
        """So many rows of what the caller gave, or of new memory."""
        return np.empty((rows, self._dispatcher.width), self._dispatcher.dtype) if out is None else out[:rows]

    def _dispatched(self) -> NDArray:
        """Memory for the copies of this rank's tokens, as they lie elsewhere."""
        return self._dispatcher.copies.first(int(self._copies.first[-1]))


def _weighted(sums: Sums, weighted: bool) -> Sums:
    """With weights, or with ones."""
    return sums if weighted else sums._replace(weight=np.ones_like(sums.weight))


def _parts(arrays: Mapping[int, NDArray]) -> dict[int, slice]:
    """Where each would lie if they lay one behind the other."""
    ends = accumulate((len(each) for each in arrays.values()), initial=0)
    return {key: slice(*both) for key, both in zip(arrays, pairwise(ends), strict=True)}


def _on_host(array: Array) -> NDArray:
    """An array of any device in host memory."""
    device = accelerator_of(array)
    return device.get(array).view(device.dtype_of(array)) if device else np.asarray(array)


def _like(array: Array, found: NDArray) -> Array:
    """What was found, where another array lies."""
    device = accelerator_of(array)
    return device.put(found) if device else found
