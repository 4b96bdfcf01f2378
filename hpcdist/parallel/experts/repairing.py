"""Incremental rebalancing of an expert placement after the load has shifted.

Computing a new placement from scratch moves nearly all experts for a small gain. This module instead changes one or two
slots (places for an expert replica on a GPU) at a time to relieve the busiest GPU, up to a limit on the number of
changed slots.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

Ints = NDArray[np.int64]


def repair(
    phy2log: Ints, weight: ArrayLike, gpus: int, *, budget: float = 0.05, goal: float = 1.04, nodes: int = 1
) -> Ints:
    """Rebalance an expert placement by moving few replicas, so that no GPU's load is far above the mean.

    A slot is a place for one expert replica on a GPU.

    Args:
        phy2log: The expert in each slot, [layers, slots], as returned by `balance`.
        weight: The current load of each expert, [layers, experts].
        gpus: Number of GPUs, all with the same number of slots.
        budget: Maximum fraction of each layer's slots that may change.
        goal: Target ratio of the busiest GPU's load to the mean load.
        nodes: Number of nodes, all with the same number of GPUs. No expert moves to another node.

    Returns:
        The new `phy2log`. Every expert keeps at least one replica, and no GPU gains a second replica of an expert.
    """
    found = np.array(phy2log)
    for slots, load in zip(found, np.asarray(weight, float), strict=True):
        left = int(budget * len(slots))
        layer = _Layer(slots, load, gpus, nodes, goal)
        while left and (change := layer.best(left)):
            slots[change.slots] = change.experts
            left -= len(change.slots)
            layer = _Layer(slots, load, gpus, nodes, goal)
    return found


class _Change(NamedTuple):
    """A candidate change to an expert placement: the replica positions `slots` receive the experts `experts`.

    `gain` is the reduction of the GPU load above the target, per changed position.
    """

    gain: float
    slots: list[int]
    experts: list[int]


class _Layer:
    """The expert placement and GPU loads of one MoE layer, used to evaluate candidate changes to the placement."""

    def __init__(self, slots: Ints, load: NDArray, gpus: int, nodes: int, goal: float) -> None:
        self.slots, self.load = slots, load
        self.gpu = np.arange(len(slots)) // (len(slots) // gpus)
        self.copies = np.zeros((len(load), gpus), np.int64)  # replica count per (expert, GPU)
        np.add.at(self.copies, (slots, self.gpu), 1)
        self.count = self.copies.sum(axis=1)
        self.each = load / self.count
        self.sums = self.each @ self.copies
        self.goal = goal * load.sum() / gpus
        busiest = np.argmax(self.sums)
        self.mine = np.flatnonzero(self.gpu == busiest)
        self.near = self.gpu // (gpus // nodes) == busiest // (gpus // nodes)  # slots on the busiest GPU's node

    def best(self, most: int) -> _Change | None:
        """Return the placement change that best relieves overloaded GPUs, or None if no change helps.

        The change replaces at most `most` expert replicas.
        """
        changes = [self._copy(), self._exchange()][:most]
        best = max(changes, key=lambda change: change.gain)
        return best if best.gain > 1e-9 * self.goal else None

    def _excess(self, sums: NDArray) -> NDArray:
        return np.maximum(sums - self.goal, 0)

    def _exchange(self) -> _Change:
        """Return the best swap of an expert on the busiest GPU with an expert on another GPU."""
        mine, busiest = self.slots[self.mine], self.gpu[self.mine[0]]
        less = self.each[mine][:, None] - self.each[self.slots]
        gain = self._excess(self.sums[busiest]) - self._excess(self.sums[busiest] - less)
        gain += self._excess(self.sums[self.gpu]) - self._excess(self.sums[self.gpu] + less)
        gain[(self.copies[mine][:, self.gpu] > 0) | (self.copies[self.slots, busiest] > 0) | ~self.near] = -np.inf
        one, other = np.unravel_index(np.argmax(gain), gain.shape)
        slots = [int(self.mine[one]), int(other)]
        return _Change(float(gain[one, other]) / 2, slots, self.slots[slots[::-1]].tolist())

    def _copy(self) -> _Change:
        """Return the best placement change that adds a replica of one of the busiest GPU's experts to another GPU.

        The new replica replaces that of an expert which has more than one.
        """
        slots = np.flatnonzero((self.count[self.slots] > 1) & self.near)
        if not len(slots):
            return _Change(0.0, [], [])
        mine, others, gpu, one = self.slots[self.mine], self.slots[slots], self.gpu[slots], np.arange(len(slots))
        more = self.load[others] / (self.count[others] - 1)  # load per remaining replica
        sums = self.sums + self.copies[others] * (more - self.each[others])[:, None]
        sums[one, gpu] -= more
        less = self.load[mine] / (self.count[mine] + 1)
        after = sums + (self.copies[mine] * (less - self.each[mine])[:, None])[:, None]
        after[:, one, gpu] += less[:, None]
        gain = self._excess(self.sums).sum() - self._excess(after).sum(axis=2)
        gain[self.copies[mine][:, gpu] > 0] = -np.inf
        expert, slot = np.unravel_index(np.argmax(gain), gain.shape)
        return _Change(float(gain[expert, slot]), [int(slots[slot])], [int(mine[expert])])
