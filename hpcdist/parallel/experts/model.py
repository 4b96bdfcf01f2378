"""A mixture-of-experts (MoE) transformer whose experts can be sharded across ranks.

N. Shazeer et al., "Outrageously Large Neural Networks: The Sparsely-Gated Mixture-of-Experts Layer", ICLR 2017. A
routing bias balances the load of the experts; see `routing`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.call import calls
from hpcdist.device.paths import AUTO
from hpcdist.device.transfers import like, on_host
from hpcdist.models.layers import Arrays, Intermediates, Layer, NameCallback, SavedActivations, Shape, product
from hpcdist.models.transformer import Transformer
from hpcdist.mpi.failures import revoke_with_parent
from hpcdist.optim.layers import views
from hpcdist.parallel.experts.dispatch import Dispatcher
from hpcdist.parallel.experts.routing import Router, rebias
from hpcdist.parallel.experts.splitting import to_slots

BALANCE = ".balance"  # name suffix of the load-balancing biases, which are not trained
TOKEN_COUNT_SCALE = 1 / 1024  # added per token to the bias's gradient slot; small so that float16 does not overflow


class Experts(Layer):
    """An MoE layer: for each token x, y is the sum of weight * relu(x W1) W2 over the selected experts.

    The forward pass and the input-gradient pass (`by_input`) are collective over the expert-parallel group. Each rank
    uses the parameters and computes the gradients of its local experts only.

    Args:
        name: Prefix of all parameter names.
        dispatcher: The token dispatcher. Its width must equal the width of the input rows.
        router: The router that selects the experts of each token.
        hidden: Hidden size of each expert.

    Attributes:
        bias: Name of the load-balancing bias. It is not trained; its entries in the gradient hold the scaled token
            count of each expert instead.
        elsewhere: Names of the expert parameters that belong to other ranks.
        slots: The expert in each of the dispatcher's slots. An expert may have several, on different ranks.
    """

    def __init__(self, name: str, dispatcher: Dispatcher, router: Router, hidden: int) -> None:
        width, count = dispatcher.width, dispatcher.experts
        self.gate, self.bias = f"{name}.gate", f"{name}{BALANCE}"
        self.names = [(f"{name}.expert{each}.weight1", f"{name}.expert{each}.weight2") for each in range(count)]
        shapes: dict[str, Shape] = {self.gate: (width, count), self.bias: (count,)}
        for first, second in self.names:
            shapes |= {first: (width, hidden), second: (hidden, width)}
        super().__init__(shapes)
        self.router, self.hidden = router, hidden
        self.place(dispatcher, range(count))
        self._counts = np.zeros(count + dispatcher.transport.size, np.int64)

    def place(self, dispatcher: Dispatcher, slots: Sequence[int]) -> None:
        """Use another placement: `slots` has the expert for each of the experts that `dispatcher` knows."""
        self.dispatcher, self.slots = dispatcher, np.array(slots)
        mine = self.slots[dispatcher.mine]
        self.elsewhere = {each for expert, both in enumerate(self.names) if expert not in mine for each in both}

    def holders(self) -> dict[str, tuple[int, ...]]:
        """Return the ranks that hold each expert parameter."""
        size, found = self.dispatcher.transport.size, {name: list[int]() for both in self.names for name in both}
        for rank in range(size):
            for expert in self.slots[len(self.slots) * rank // size : len(self.slots) * (rank + 1) // size]:
                for name in self.names[expert]:
                    found[name].append(rank)
        return {name: tuple(ranks) for name, ranks in found.items()}

    def take_counts(self) -> np.ndarray:
        """Return and reset the training tokens that this rank's experts got: by expert, and then by rank."""
        counts, self._counts = self._counts, np.zeros_like(self._counts)
        return counts

    def _slots_of(self, chosen: np.ndarray) -> np.ndarray:
        """Choose a replica for each selected expert, so that all ranks get about as many tokens. Collective."""
        if np.array_equal(self.slots, range(len(self.names))):
            return chosen
        comm = self.dispatcher.transport.comm
        own = np.bincount(chosen.reshape(-1), minlength=len(self.names))
        counts = calls.allgather(comm, own, out=np.empty((comm.size, len(own)), own.dtype))
        return to_slots(chosen, counts, comm.rank, self.slots, comm.size)

    def _local(self, batch: Any) -> Iterator[tuple[int, slice]]:
        """Yield each of this rank's experts, and its rows of the dispatched tokens."""
        return ((int(self.slots[slot]), part) for slot, part in batch.by_expert())

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Route the tokens through their experts; return the output, shaped like `x`, and the saved activations."""
        logits = on_host(product(x, weights[self.gate]))  # the dispatcher needs the routing on the host anyway
        chosen, shares = self.router.choose(logits, on_host(weights[self.bias]))
        batch = self.dispatcher.route(self._slots_of(chosen), shares)
        inputs = batch.dispatch(x)
        inner, outputs = np.empty_like(x, shape=(len(inputs), self.hidden)), np.empty_like(inputs)
        for expert, part in self._local(batch):
            first, second = self.names[expert]
            inner[part] = np.maximum(product(inputs[part], weights[first]), 0)
            outputs[part] = product(inner[part], weights[second])
        return batch.combine(outputs), (x, logits, chosen, batch, inputs, inner, outputs)

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Backpropagate through the experts and the routing weights.

        Returns the input gradient and the intermediate gradients from which `by_weights` computes the weight gradients.
        """
        _, logits, chosen, batch, inputs, inner, outputs = kept
        slopes = batch.dispatch(delta)
        by_shares = batch.weight_gradient(on_host((slopes * outputs).sum(axis=1, dtype=np.float32)))
        by_logits = like(delta, self.router.gradient(logits, chosen, by_shares).astype(delta.dtype, copy=False))
        slopes = (slopes * like(delta, batch.weights)[:, np.newaxis]).astype(delta.dtype, copy=False)
        by_inner, by_inputs = np.empty_like(inner), np.empty_like(inputs)
        for expert, part in self._local(batch):
            first, second = self.names[expert]
            by_inner[part] = product(slopes[part], weights[second].T) * (inner[part] > 0)
            by_inputs[part] = product(by_inner[part], weights[first].T)
        by_x = batch.combine(by_inputs, weighted=False) + product(by_logits, weights[self.gate].T)
        return by_x, (slopes, by_inner, by_logits)

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Compute the weight gradients.

        The gradients of local experts are sums over the tokens of all ranks. The gate gradient and the token counts
        cover only this rank's tokens.
        """
        x, _, chosen, batch, inputs, inner, _ = kept
        slopes, by_inner, by_logits = owed
        for expert, part in self._local(batch):
            first, second = self.names[expert]
            self._counts[[expert, len(self.names) + self.dispatcher.transport.rank]] += part.stop - part.start
            product(inner[part].T, slopes[part], out=gradients[second])
            ready(second)
            product(inputs[part].T, by_inner[part], out=gradients[first])
            ready(first)
        counts = np.bincount(chosen.reshape(-1), minlength=len(self.names)) * TOKEN_COUNT_SCALE
        gradients[self.bias][...] = like(x, counts.astype(gradients[self.bias].dtype))
        ready(self.bias)
        product(x.T, by_logits, out=gradients[self.gate])
        ready(self.gate)


class MixtureOfExperts(Transformer):
    """A transformer with an MoE layer in each block.

    Args:
        sample_shape: Shape of one sample; see `Transformer`.
        classes: Number of output classes.
        experts: Number of experts per block.
        top_k: Number of experts per token.
        comm: The expert-parallel group. Construction is collective over it.
        dtype: The dtype of the tokens that the experts process.
        width: Number of elements per token.
        heads: Number of attention heads.
        blocks: Number of transformer blocks.
        path: As for `Dispatcher`.

    Attributes:
        expert_layers: The MoE layer of each block.
        placement: The argument of the last call of `place`, or None.
    """

    def __init__(
        self,
        sample_shape: Shape,
        classes: int,
        experts: int = 8,
        top_k: int = 2,
        comm: MPI.Intracomm = MPI.COMM_SELF,
        dtype: type[np.generic] | np.dtype = np.float32,
        width: int = 32,
        heads: int = 4,
        blocks: int = 2,
        path: str = AUTO,
    ) -> None:
        self.router = Router(top_k)
        self.experts, self.elsewhere, self.statistics = set[str](), set[str](), set[str]()
        self.expert_layers: list[Experts] = []
        self.placement: list[list[int]] | None = None
        # One communicator per block, because passes through two stages may run concurrently.
        self._comms = [revoke_with_parent(comm.Dup(), comm) for _ in range(blocks)]
        self._dispatchers = [Dispatcher(each, experts, width, dtype, path=path) for each in self._comms]
        super().__init__(sample_shape, classes, width, heads, blocks)

    def network(self, block: int, name: str, width: int) -> list[Layer]:
        """Return the feed-forward layers of transformer block number `block`: a single mixture-of-experts layer."""
        layer = Experts(name, self._dispatchers[block], self.router, 2 * width)
        self.experts |= {each for both in layer.names for each in both}
        self.elsewhere |= layer.elsewhere
        self.statistics |= {layer.bias}
        self.expert_layers.append(layer)
        return [layer]

    def place(self, placement: list[list[int]]) -> None:
        """Assign experts to ranks, without moving their parameters. Collective over the expert-parallel group.

        Args:
            placement: For each block, the expert in each slot. All ranks have the same number of slots, in rank order.
        """
        self.placement = placement
        for block, (layer, slots) in enumerate(zip(self.expert_layers, placement, strict=True)):
            if (old := self._dispatchers[block]).experts != len(slots):
                old.close()
                self._dispatchers[block] = Dispatcher(
                    self._comms[block], len(slots), old.width, old.dtype, path=old.path
                )
            layer.place(self._dispatchers[block], slots)

    def expert_holders(self) -> dict[str, tuple[int, ...]]:
        """Return, for each expert parameter, the ranks of the expert-parallel group that hold it."""
        return {name: ranks for layer in self.expert_layers for name, ranks in layer.holders().items()}

    def adjust(self, parameters: np.ndarray, gradient: np.ndarray) -> None:
        """Update the routers' load-balancing biases from the number of tokens that each expert received.

        These counts are stored in `gradient` in place of the biases' gradients, and are zeroed afterwards.
        """
        weights, counted = views(parameters, self.stored_shapes), views(gradient, self.stored_shapes)
        for name in self.shapes:
            if name.endswith(BALANCE) and weights[name].size:
                weights[name][...] = like(parameters, rebias(on_host(weights[name]), on_host(counted[name])))
                counted[name][...] = 0

    def close(self) -> None:
        """Free each MoE layer's token dispatcher and communicator. Collective over the expert-parallel group."""
        for dispatcher, comm in zip(self._dispatchers, self._comms, strict=True):
            dispatcher.close()
            comm.Free()
