"""Choose the schedule of a collective through shared memory, with a cost model that knows the machine's levels.

The model reads the candidates' own steps, on a few nodes that stand for all. Within a node, it counts the flags, cells
and bytes of the busiest rank, and the bytes that enter and leave each cache and socket. Between nodes, it counts the
messages and bytes of the busiest rank and NIC. It does not know contention.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from functools import lru_cache, partial
from itertools import accumulate
from operator import mul
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist import algorithms
from hpcdist.algorithms import multilevel, rooted
from hpcdist.schedule.hierarchy import Hierarchy, Levels, groups_of
from hpcdist.schedule.ir import Ints, Rows, Schedule, Step
from hpcdist.simulate.cost import DEFAULT, Model
from hpcdist.tuning.auto import MANY_RANKS, RING_MARGIN

# Seconds, for a server core and its caches. Only their ratios matter on one node.
STEP = 80e-9  # for a flag to reach a rank that polls it
FLAG = 20e-9  # for each flag that a rank reads in a step
CELL = 10e-9  # for each cell that it reads
READ, REDUCE, PUBLISH = 50e-12, 100e-12, 20e-12  # per byte that it reads, adds to a sum, or puts into a cell
CROSSING = 20e-12  # per byte that enters or leaves a cache or a socket
MESSAGE = 1e-6  # for each further message of a rank in a step
PACKET, TCP_PACKET = 0.2e-6, 10e-6  # for each message that an RDMA NIC handles, or the kernel
TCP = Model(alpha=25e-6, beta=8e-10)  # 10 Gbit/s; the default model describes RDMA
ROUND_NBYTES = 1 << 17  # that pass through the banks before a stage repeats
MOST_CELLS = 256  # per bank, above which they would be too short

Build = Callable[[int], Schedule]  # from the root


class Cost(NamedTuple):
    """A schedule's time as a linear function of the array's size and the network's parameters.

    Attributes:
        per_round: Seconds for flags and cells.
        per_byte: Seconds for copies and sums, per byte of the array.
        hops: The number of steps that use the network.
        per_call: Seconds for further messages in those steps.
        sent: The array sizes that pass through the busiest NIC.
    """

    per_round: float = 0.0
    per_byte: float = 0.0
    hops: float = 0.0
    per_call: float = 0.0
    sent: float = 0.0

    def seconds(self, nbytes: int, model: Model) -> float:
        """Return the predicted time for an array of `nbytes` on the network that `model` describes."""
        latency = self.per_round * max(1, nbytes / ROUND_NBYTES) + self.hops * model.alpha + self.per_call
        return latency + nbytes * (self.per_byte + self.sent * model.beta)


def _most(owner: Ints, amount: NDArray | None = None) -> float:
    """Return the largest total of `amount` for one owner, or the largest number of entries."""
    return float(np.bincount(owner, amount).max(initial=0))


def _distinct(*columns: Ints) -> Ints:
    """Return the index of one row for each distinct combination of values."""
    order = np.lexsort(columns)
    return order[np.diff(np.array(columns)[:, order], prepend=-1).any(axis=0)]


def _local_cost(rows: Rows, ranks: Ints, levels: Levels, chunks: int) -> Cost:
    """Return the cost of a step's transfers on the node of `ranks`."""
    if not len(rows):
        return Cost()
    (src, dst), share = np.searchsorted(ranks, (rows.src, rows.dst)), rows.count / chunks
    cells = _most(dst, rows.count) / np.gcd.reduce(np.append(rows.count, rows.dst_chunk))
    values = _distinct(src, rows.src_chunk)
    seconds = _most(dst, share * (READ + REDUCE * rows.reduce)) + PUBLISH * _most(src[values], share[values])
    for labels in map(np.array, levels):
        fetched = _distinct(labels[dst], src, rows.src_chunk)
        fetched = fetched[labels[src[fetched]] != labels[dst[fetched]]]
        seconds = max(seconds, *(CROSSING * _most(labels[end[fetched]], share[fetched]) for end in (src, dst)))
    return Cost(STEP + FLAG * _most(dst[_distinct(dst, src)]) + CELL * cells, seconds)


def _network_cost(rows: Rows, ranks: Ints, nics: int, chunks: int) -> Cost:
    """Return the cost of a step's messages for the node of `ranks`. Consecutive ranks share a NIC."""
    costs = []
    for end in (rows.src, rows.dst):
        neighbor = np.minimum(np.searchsorted(ranks, end), len(ranks) - 1)
        is_here = ranks[neighbor] == end
        neighbor, share = neighbor[is_here], rows.count[is_here] / chunks
        nic, reduced = neighbor * nics // len(ranks), _most(neighbor, share * rows.reduce[is_here])
        further = MESSAGE * max(0, _most(neighbor) - 1) + (PACKET if nics else TCP_PACKET) * _most(nic)
        costs.append(Cost(0, REDUCE * reduced, is_here.any(), further, _most(nic, share)))
    return Cost(*np.max(costs, axis=0))


def cost_of(schedule: Schedule, hierarchy: Hierarchy) -> Cost:
    """Return the cost of a schedule from `multilevel` whose root is rank 0, or of any schedule on one node."""
    nodes = len(hierarchy.sizes)
    samples = {0, 1 % nodes, int(hierarchy.sizes.argmax())}

    def on_node(step: Step, node: int) -> Cost:
        ranks = hierarchy.members(node)
        rows = step.make(None if nodes == 1 or schedule.input_chunks else int(ranks[0]))
        if nodes > 1 and not step.is_local:
            return _network_cost(rows, ranks, hierarchy.nics, schedule.chunks)
        rows = rows.select(hierarchy.nodes[rows.src] == node)
        return _local_cost(rows, ranks, hierarchy.levels(node), schedule.chunks)

    total, known = np.zeros(len(Cost._fields)), dict[Hashable, NDArray]()
    for step in schedule.steps:
        if (key := step.pattern or step) not in known:
            known[key] = np.max([on_node(step, node) for node in samples], axis=0)
        total += known[key]
    return Cost(*total.tolist())


def _slot_counts(collective: str, hierarchy: Hierarchy) -> list[int]:
    """Return the numbers of slots that occupy the same number of ranks in each group, up to some level."""
    size, levels = max(hierarchy.shapes)
    counts = {1, *(min(size, width) for width in accumulate((max(map(len, g)) for g in groups_of(levels, size)), mul))}
    if collective in ("allgather", "reduce_scatter") and hierarchy.size > MOST_CELLS:  # equal slots need one cell each
        counts = {max(divisor for divisor in range(1, most + 1) if hierarchy.size % divisor == 0) for most in counts}
    return sorted(counts)


def _between_nodes(collective: str, hierarchy: Hierarchy, outer: str) -> list[Schedule]:
    """Return the schedules that the leaders could run, for a collective other than gather, scatter and all-to-all."""
    nodes, racks = len(hierarchy.sizes), hierarchy.racks_of_nodes
    if collective in ("reduce", "bcast"):
        return [algorithms.reduce(nodes, 0), *[rooted.circulant_reduce(nodes)] * (nodes > 2)]
    names = ["ring"] * (2 < nodes <= MANY_RANKS) + ["circulant" if nodes & (nodes - 1) else "halving_doubling"]
    if collective != "allreduce":
        names = [outer] if outer else [name.replace("halving_doubling", "circulant") for name in names]
        return [
            algorithms.for_collective("reduce_scatter", name, nodes, racks=racks, has_counts=True) for name in names
        ]
    names = [outer] if outer else ["recursive_doubling", *names]
    return [algorithms.allreduce(name, nodes, racks=racks) for name in names]


def _with_slots(collective: str, hierarchy: Hierarchy, count: int, between: Schedule, root: int) -> Schedule:
    return multilevel.BY_COLLECTIVE[collective](multilevel.Slots(hierarchy, count, root), between)


def candidates(collective: str, hierarchy: Hierarchy, has_counts: bool = False, outer: str = "") -> Iterator[Build]:
    """Yield the schedules to choose from; see `choose`.

    On a node with levels, a rank reads from all others directly only if each has data that no other rank needs.
    """
    size, nodes = hierarchy.size, len(hierarchy.sizes)

    def direct(root: int) -> Schedule:
        return algorithms.for_collective(collective, "direct", size, root)

    if hierarchy.is_flat and collective == "allreduce":
        yield from (lambda _: algorithms.one_shot(size), lambda _: algorithms.two_shot(size))
    elif hierarchy.is_flat or (nodes == 1 and collective == "alltoall"):
        yield direct
        if collective == "reduce":  # the root alone would reduce everything
            yield partial(_with_slots, collective, hierarchy, size, algorithms.reduce(1, 0))
    elif collective == "alltoall":
        yield lambda _: multilevel.alltoall(hierarchy)
        if not has_counts and size <= 2 * MOST_CELLS and multilevel.has_rails(hierarchy):
            yield lambda _: multilevel.alltoall_on_rails(hierarchy)
    elif collective in ("gather", "scatter"):
        yield from [direct] * (nodes == 1)
        yield lambda root: _with_slots(collective, hierarchy, 1, rooted.gather(nodes, hierarchy.nodes[root]), root)
    else:
        for between in _between_nodes(collective, hierarchy, outer)[: 1 if nodes == 1 else None]:
            for count in _slot_counts(collective, hierarchy):
                yield partial(_with_slots, collective, hierarchy, count, between)


@lru_cache(maxsize=64)
def _costs(collective: str, hierarchy: Hierarchy, has_counts: bool, outer: str) -> list[tuple[Build, str, Cost]]:
    """Return each candidate with its name and cost. The only candidate for an all-to-all is not evaluated."""
    builds = [*candidates(collective, hierarchy, has_counts, outer)]
    is_free = collective == "alltoall" and len(builds) == 1  # it has a transfer for each pair of ranks
    schedules = (build(0) for build in builds)
    return [
        (build, schedule.name, Cost() if is_free else cost_of(schedule, hierarchy))
        for build, schedule in zip(builds, schedules, strict=True)
    ]


def network_of(hierarchy: Hierarchy) -> Model:
    """Return the model of the network between the nodes."""
    return DEFAULT if hierarchy.nics else TCP


class Prediction(NamedTuple):
    """The schedule with the lowest predicted time, and that time in seconds."""

    schedule: Schedule
    seconds: float


def choose(
    collective: str,
    hierarchy: Hierarchy,
    nbytes: int,
    root: int = 0,
    has_counts: bool = False,
    outer: str = "",
    model: Model | None = None,
) -> Prediction:
    """Return the best schedule for a collective whose ranks share memory within each node.

    Args:
        collective: The name of any collective that moves data.
        hierarchy: Where the ranks are.
        nbytes: The size of the whole array.
        root: The root, if the collective has one.
        has_counts: Whether the chunks may differ in size.
        outer: For an all-reduce, a reduce-scatter or an all-gather, the algorithm between the nodes. Default: the best.
        model: Describes the network. Default: 100 Gbit/s if the nodes use RDMA, and otherwise `TCP`.
    """
    model = model or network_of(hierarchy)
    costs = _costs(collective, hierarchy, has_counts and collective == "alltoall", outer)
    build, _, cost = min(
        costs,
        key=lambda candidate: (
            candidate[2].seconds(nbytes, model) / (RING_MARGIN if candidate[1].endswith("ring") else 1)
        ),
    )
    return Prediction(build(root), cost.seconds(nbytes, model))


def riding_seconds(hierarchy: Hierarchy, nbytes: int, model: Model | None = None) -> float:
    """Return the time that an array of `nbytes` adds to the same-call check between nodes, if it is sent with it."""
    model = model or network_of(hierarchy)
    cost = _costs("allreduce", hierarchy, False, "recursive_doubling")[0][2]  # a single slot
    return cost.seconds(nbytes, model) - cost.seconds(0, model)
