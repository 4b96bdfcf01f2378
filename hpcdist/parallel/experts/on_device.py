"""Token dispatch and combine in device memory, for a CUDA-aware MPI.

A token is sent once for each of its experts, straight to the rank that owns the expert. Its outputs come back the same
way, and are summed in the order of its choices. Only indices are computed on the host.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcdist.device import Accelerator, DeviceArray
from hpcdist.parallel.experts.plan import Choices, Ints
from hpcdist.transport.exchange import exchange_sparsely, exchanging
from hpcdist.transport.mpi import MpiTransport


class DeviceRoute:
    """The messages and permutations of one micro-batch. The constructor and the methods are collective.

    Args:
        transport: The expert-parallel group.
        tag: The tag of all messages.
        gpu: This rank's GPU.
        choices: The routing decisions of this rank's tokens.
        owner: The rank of each expert.
        nodes: The node of each rank. It determines the order of an expert's inputs, which is that of `NodePlan`.
    """

    def __init__(
        self, transport: MpiTransport, tag: int, gpu: Accelerator, choices: Choices, owner: Ints, nodes: Ints
    ) -> None:
        self._transport, self._tag, self._gpu, self._shape = transport, tag, gpu, choices[:, 0].shape
        chosen, rank = choices[:, 0].reshape(-1), transport.rank
        leaving = np.argsort(chosen, kind="stable")
        self._to = _slices(owner[chosen[leaving]])
        announced = {peer: chosen[leaving[part]] for peer, part in self._to.items()}
        own = announced.pop(rank, chosen[:0])
        came = {peer: each.view(np.int32) for peer, each in exchange_sparsely(transport.comm, announced, tag).items()}
        came = dict(sorted((came | {rank: own}).items()))
        sources = np.repeat([*came], [len(each) for each in came.values()])
        self._from = _slices(sources)
        holders = _local_ranks(nodes)[sources] % np.count_nonzero(nodes == nodes[rank])
        arriving = np.lexsort((holders, np.concatenate([*came.values()])))
        self._tokens, self._inputs = gpu.put(leaving // self._shape[1]), gpu.put(arriving)
        self._outputs, self._choices = gpu.put(np.argsort(arriving)), gpu.put(np.argsort(leaving))
        self._weights = gpu.put(choices[:, 1].view(np.float32)[..., np.newaxis].copy())
        transport.exchange(None, "exchange their routes")  # no rank may still be probing for the tag

    def dispatch(self, x: DeviceArray) -> DeviceArray:
        """Return the inputs of this rank's experts, given its tokens."""
        return self._exchange(x, self._tokens, self._to, self._from, len(self._inputs))[self._inputs]

    def combine(self, outputs: DeviceArray, weighted: bool) -> DeviceArray:
        """Return the sum for each of this rank's tokens, given the outputs of its experts."""
        rows = self._exchange(outputs, self._outputs, self._from, self._to, len(self._choices))[self._choices]
        terms = rows.reshape(*self._shape, rows.shape[1]).astype(np.float64 if rows.itemsize == 8 else np.float32)
        if weighted:
            terms *= self._weights
        total: Any = sum(terms[:, choice] for choice in range(self._shape[1]))
        return total.astype(outputs.dtype, copy=False)

    def _exchange(
        self, rows: DeviceArray, order: DeviceArray, to: Mapping[int, slice], of: Mapping[int, slice], count: int
    ) -> DeviceArray:
        """Send the parts `to` of `rows[order]`, and return the `count` rows that arrive in the parts `of`."""
        width, rank = rows.shape[1], self._transport.rank
        sent, received = (self._gpu.empty(n * width, rows.dtype).reshape(n, width) for n in (len(order), count))
        sent[...] = rows[order]
        self._gpu.current().record().wait()
        sends, receives = (
            {peer: sent[part] for peer, part in to.items()},
            {peer: received[part] for peer, part in of.items()},
        )
        with exchanging(self._transport, sends, receives, self._tag, spins=not self._transport.oversubscribed):
            if rank in sends:
                receives[rank][...] = sends[rank]
        return received


def _slices(ranks: Ints) -> dict[int, slice]:
    """Return the slice of each rank that occurs in the ascending `ranks`."""
    found, starts, counts = (each.tolist() for each in np.unique(ranks, return_index=True, return_counts=True))
    return {rank: slice(start, start + count) for rank, start, count in zip(found, starts, counts, strict=True)}


def _local_ranks(nodes: Ints) -> Ints:
    """Return each rank's index among the ranks of its node."""
    order, found = np.argsort(nodes, kind="stable"), np.empty_like(nodes)
    found[order] = np.arange(len(nodes)) - np.searchsorted(nodes[order], nodes[order])
    return found
