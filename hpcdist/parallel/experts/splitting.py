"""Per-micro-batch assignment of tokens to expert replicas, minimizing the load of the busiest GPU.

The tokens of an expert can go to any GPU that has a replica of it, so this is a transportation problem. A maximum-flow
algorithm solves it exactly in whole tokens.
"""

from __future__ import annotations

from collections import defaultdict

import numpy as np
from numpy.typing import NDArray

Ints = NDArray[np.int64]


def to_slots(experts: Ints, counts: Ints, rank: int, phy2log: Ints, gpus: int) -> Ints:
    """Choose which replica of each selected expert processes each of this rank's tokens.

    All ranks' choices together give the balanced division that `split` computes. Replicas are identified by their slot:
    their position in the placement `phy2log`.

    Args:
        experts: The experts selected for this rank's tokens, [tokens, top_k].
        counts: The number of tokens that each rank routes to each expert, [ranks, experts].
        rank: This rank.
        phy2log: The expert in each slot, [slots].
        gpus: Number of GPUs, all with the same number of slots.

    Returns:
        The slot of each choice, [tokens, top_k].
    """
    totals = counts.sum(axis=0)
    share, by_expert = split(totals, phy2log, gpus), np.argsort(phy2log, kind="stable")
    first = np.cumsum(totals) - totals + counts[:rank].sum(axis=0)  # this rank's offset per expert
    flat = experts.reshape(-1)
    order = np.argsort(flat, kind="stable")
    own = np.cumsum(counts[rank]) - counts[rank]
    place = np.empty_like(flat)
    place[order] = np.arange(len(flat)) + (first - own)[flat[order]]
    return by_expert[np.searchsorted(np.cumsum(share[by_expert]), place, side="right")].reshape(experts.shape)


def split(tokens: Ints, phy2log: Ints, gpus: int) -> Ints:
    """Divide each expert's tokens among its replicas so that the busiest GPU gets as few tokens as possible.

    Args:
        tokens: The number of tokens routed to each expert, [experts].
        phy2log: The expert in each slot (a place for one replica on a GPU), [slots].
        gpus: Number of GPUs, all with the same number of slots.

    Returns:
        The number of tokens for each slot, [slots]. The split is optimal among all splits into whole tokens.
    """
    slots: dict[int, list[int]] = defaultdict(list)  # expert -> its slots
    for slot, expert in enumerate(phy2log.tolist()):
        slots[expert].append(slot)
    flow = _Flow([slots[expert] for expert in phy2log.tolist()], gpus, -(-int(tokens.sum()) // gpus))
    for expert in sorted(slots, key=lambda each: len(slots[each])):  # experts with the fewest replicas first
        flow.place(int(tokens[expert]), slots[expert])
    return np.array(flow.tokens, np.int64)


class _Flow:
    """The state of the maximum-flow algorithm that assigns tokens to expert replicas.

    It holds the token count of each replica. Each GPU takes up to `capacity` tokens.
    """

    def __init__(self, copies: list[list[int]], gpus: int, capacity: int) -> None:
        self.copies, self.capacity = copies, capacity  # copies[slot]: all slots of the same expert
        self.gpu = [slot // (len(copies) // gpus) for slot in range(len(copies))]
        self.tokens, self.load = [0] * len(copies), [0] * gpus
        self.here: list[list[int]] = [[] for _ in range(gpus)]  # per GPU: slots whose expert has other replicas
        for slot, others in enumerate(copies):
            if len(others) > 1:
                self.here[self.gpu[slot]].append(slot)

    def place(self, count: int, slots: list[int]) -> None:
        """Assign `count` tokens of one expert to its replicas `slots`.

        To make space, tokens that were assigned earlier move between replicas along augmenting paths.

        If no path reaches a GPU with spare capacity, all reached GPUs are full of tokens that cannot move elsewhere.
        The capacity then rises to the mean load of those GPUs, which is a lower bound for any split.
        """
        while count:
            parents = {self.gpu[slot]: (slot, -1) for slot in slots}  # GPU -> (receiving slot, source slot)
            reached = list(parents)
            for gpu in reached:
                if self.load[gpu] < self.capacity:
                    count -= self._shift(parents, gpu, count)
                    break
                for source in self.here[gpu]:
                    for slot in self.copies[source] if self.tokens[source] else ():
                        if self.gpu[slot] not in parents:
                            parents[self.gpu[slot]] = slot, source
                            reached.append(self.gpu[slot])
            else:
                self.capacity = -(-(sum(self.load[gpu] for gpu in reached) + count) // len(reached))

    def _shift(self, parents: dict[int, tuple[int, int]], gpu: int, most: int) -> int:
        """Push up to `most` tokens along the augmenting path that ends at `gpu`, and return the number pushed."""
        path = [parents[gpu]]
        while path[-1][1] >= 0:
            path.append(parents[self.gpu[path[-1][1]]])
        count = min([most, self.capacity - self.load[gpu], *(self.tokens[source] for _, source in path[:-1])])
        for slot, source in path:
            self.tokens[slot] += count
            if source >= 0:
                self.tokens[source] -= count
        self.load[gpu] += count
        return count
