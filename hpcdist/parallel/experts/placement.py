"""Load-balanced replication and placement of experts on GPUs, following DeepSeek's EPLB.

See https://github.com/deepseek-ai/EPLB. All layers are placed at once with NumPy. Ties go to the lower index.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike, NDArray

Ints = NDArray[np.int64]


def balance(
    weight: ArrayLike, replicas: int, groups: int, nodes: int, gpus: int, *, apart: bool = False
) -> tuple[Ints, Ints, Ints]:
    """Replicate experts and place the replicas so that all GPUs have about the same load.

    Expert groups are first assigned to nodes. Each node then replicates its most loaded experts and packs the replicas
    onto its GPUs.

    Args:
        weight: The load of each expert, [layers, experts].
        replicas: Total number of slots, divided equally among the GPUs. A slot holds one replica of one expert.
        groups: Number of contiguous expert groups. Each group stays on one node. If `groups` is not a multiple of
            `nodes`, groups and nodes are ignored.
        nodes: Number of nodes, all with the same number of GPUs.
        gpus: Total number of GPUs.
        apart: Place the replicas of an expert on different GPUs, which EPLB does not guarantee. This is impossible only
            if a GPU has more slots than its node has experts.

    Returns:
        A tuple of three arrays. `phy2log`, [layers, replicas], is the expert in each slot. `log2phy`, [layers, experts,
        max replicas], lists the slots of each expert, padded with -1. `logcnt`, [layers, experts], is the number of
        replicas of each expert.

    Raises:
        ValueError: If a load is negative or not finite, the counts do not divide evenly, or `replicas` is less than the
            number of experts.
    """
    load = np.asarray(weight, np.float32)
    if load.ndim != 2 or not (np.isfinite(load) & (load >= 0)).all():
        raise ValueError(f"weight must be a [layers, experts] array of finite, non-negative loads, got {load}.")
    layers, experts = load.shape
    if nodes and groups % nodes:
        groups = nodes = 1
    _check_divisibility(experts, replicas, groups, nodes, gpus)
    # Assign groups to nodes. From here on, each row is one (layer, node) pair.
    placed = _pack(load.reshape(layers, groups, -1).sum(axis=2), nodes)
    members = np.arange(experts).reshape(groups, -1)[placed].reshape(layers * nodes, -1)
    load = np.take_along_axis(load.repeat(nodes, axis=0), members, axis=1)
    most = gpus // nodes if apart and replicas // gpus <= members.shape[1] else replicas
    copied, rank, count = _replicate(load, replicas // nodes, most)
    each = np.take_along_axis(load / count, copied, axis=1)
    order = _pack(each, gpus // nodes)
    if most < replicas:
        _separate_replicas(order, copied, each, gpus // nodes)
    copied, rank = (np.take_along_axis(of, order, axis=1) for of in (copied, rank))
    phy2log = np.take_along_axis(members, copied, axis=1).reshape(layers, replicas)
    logcnt = np.empty((layers, experts), np.int64)
    np.put_along_axis(logcnt, members.reshape(layers, -1), count.reshape(layers, -1), axis=1)
    log2phy = np.full((layers, experts, logcnt.max(initial=1)), -1)
    log2phy[np.arange(layers)[:, None], phy2log, rank.reshape(layers, -1)] = np.arange(replicas)
    return phy2log, log2phy, logcnt


def _check_divisibility(experts: int, replicas: int, groups: int, nodes: int, gpus: int) -> None:
    for whole, parts, text in (
        (experts, groups, "experts cannot be divided evenly into {} groups"),
        (gpus, nodes, "GPUs cannot be divided evenly among {} nodes"),
        (replicas, gpus, "slots cannot be divided evenly among {} GPUs"),
    ):
        if parts < 1 or whole % parts:
            raise ValueError(f"{whole} {text.format(parts)}.")
    if replicas < experts:
        raise ValueError(f"replicas must be at least the number of experts ({experts}), got {replicas}.")


def _replicate(load: NDArray, slots: int, most: int) -> tuple[Ints, Ints, Ints]:
    """Decide how many replicas each expert gets, out of `slots` replicas in total.

    Each expert gets one slot (a place for a replica). Each remaining slot goes to the expert with the highest load per
    replica. Each row of `load` is a separate problem: one layer on one node.

    Args:
        load: The load of each expert, [rows, experts].
        slots: Number of slots per row.
        most: Maximum number of replicas per expert.

    Returns:
        For each row: the expert in each slot, the replica index of each slot, and the replica count of each expert.
    """
    rows, experts = load.shape
    row = np.arange(rows)
    copied, rank = np.tile(np.arange(slots), (rows, 1)), np.zeros((rows, slots), np.int64)
    count, each = np.ones(load.shape, np.int64), load.copy()
    for slot in range(experts, slots):
        chosen = row, np.argmax(each, axis=1)
        copied[:, slot], rank[:, slot] = chosen[1], count[chosen]
        count[chosen] += 1
        each[chosen] = np.where(count[chosen] < most, load[chosen] / count[chosen], -1)
    return copied, rank, count


def _pack(load: NDArray, packs: int) -> Ints:
    """Pack items into bins (packs) that hold equally many items and have about the same load.

    The heaviest item goes first, each into the lightest pack that is not full. Each row of `load` is a separate
    problem.

    Args:
        load: The load of each item, [rows, items].
        packs: Number of packs.

    Returns:
        For each row, the item indices sorted by pack.
    """
    rows, items = load.shape
    if items == packs:
        return np.tile(np.arange(items), (rows, 1))
    order = np.argsort(-load, axis=1, kind="stable")
    chosen = np.empty((items, rows), np.int64)
    sums, free_slots = np.zeros((rows, packs), np.float32), np.full(rows * packs, items // packs)
    first, flat = np.arange(rows) * packs, sums.reshape(-1)
    for number, mine in enumerate(np.take_along_axis(load, order, axis=1).T):
        chosen[number] = sums.argmin(axis=1)
        pack = first + chosen[number]
        free_slots[pack] -= 1
        flat[pack] = np.where(free_slots[pack], flat[pack] + mine, np.inf)
    return np.take_along_axis(order, np.argsort(chosen.T, axis=1, kind="stable"), axis=1)


def _separate_replicas(order: Ints, kinds: Ints, load: NDArray, packs: int) -> None:
    """Swap expert replicas (items) between GPUs (packs) until no GPU has two replicas of the same expert.

    Replicas of similar load are swapped where possible, and each swap removes a duplicate. No expert has more replicas
    than there are GPUs, so a GPU without the duplicated expert always exists.

    Args:
        order: The item indices sorted by pack, [rows, items]. Modified in place.
        kinds: The kind (expert) of each item, [rows, items].
        load: The load of each item, [rows, items].
        packs: Number of packs.
    """
    for items, kind, weight in zip(order, kinds, load, strict=True):
        pack = np.arange(len(items)) // (len(items) // packs)
        while True:
            here = kind[items]
            held = np.zeros((packs, here.max() + 1), np.int64)
            np.add.at(held, (pack, here), 1)
            doubled = np.flatnonzero(held[pack, here] > 1)
            if not len(doubled):
                break
            one = doubled[0]
            fits = (held[pack, here[one]] == 0) & ((held[pack[one], here] == 0) | (held[pack, here] > 1))
            other = np.argmin(np.where(fits, abs(weight[items] - weight[items[one]]), np.inf))
            items[[one, other]] = items[[other, one]]
