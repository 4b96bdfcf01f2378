"""Choose the schedule of a collective through shared memory, with a cost model that knows the machine's levels.

The model reads the candidates' own steps, on a few nodes that stand for all. Within a node, it counts the flags, cells
and bytes of the busiest rank, and the bytes that enter and leave each cache and socket. Between nodes, it counts the
messages and bytes of the busiest rank and NIC. It does not know contention.

The model counts the fastest active RDMA ports that `UCX_NET_DEVICES` allows, on the node that has the fewest, and
assumes that consecutive ranks share a NIC.

`plan.schedule.name` shows the result. With `one_shot` or `two_shot:1`, the ranks of one node read from each other
directly. `multilevel:64+ring` splits the array into 64 slots, whose leaders run `ring` between the nodes. An all-to-all
sends one message to each other node with `multilevel:rails`, and one to each remote rank with `multilevel:direct`.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from functools import lru_cache, partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist import algorithms
from hpcdist.algorithms import multilevel, rooted
from hpcdist.algorithms.table import family_of
from hpcdist.collectives.choose.auto import BETWEEN_NODES, MANY_RANKS, RING_MARGIN, Nominal
from hpcdist.schedule.cost import DEFAULT, Model
from hpcdist.schedule.hierarchy import Hierarchy, Levels, groups_of
from hpcdist.schedule.ir import Ints, Rows, Schedule, Step

# Seconds, for a server core and its caches. Only their ratios matter on one node.
STEP = 80e-9  # for a flag to reach a rank that polls it
FLAG = 20e-9  # for each flag that a rank reads in a step
CELL = 10e-9  # for each cell that it reads
READ = 50e-12  # per byte that it reads
REDUCE = 100e-12  # per byte that it adds to a sum
PUBLISH = 20e-12  # per byte that it puts into a cell
CROSSING = 20e-12  # per byte that enters or leaves a cache or a socket
MESSAGE = 1e-6  # for each further message of a rank in a step
PACKET = 0.2e-6  # for each message that an RDMA NIC handles
TCP_PACKET = 10e-6  # for each message that the kernel handles
TCP = Model(alpha=50e-6, beta=8e-10)  # 10 Gbit/s: ten times the times of the default model, which describes RDMA
ROUND_NBYTES = 1 << 17  # that pass through the banks before a stage repeats
MOST_CELLS = 256  # per bank, above which they would be too short

Build = Callable[[int], Schedule]  # returns the schedule for a root rank


class LinearCost(NamedTuple):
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


def _max_load(owner: Ints, amount: NDArray | None = None) -> float:
    """Return the largest total of `amount` for one owner, or the largest number of entries."""
    return float(np.bincount(owner, amount).max(initial=0))


def _distinct(*columns: Ints) -> Ints:
    """Return the index of one row for each distinct combination of values."""
    order = np.lexsort(columns)
    sorted_columns = np.array(columns)[:, order]
    differs_from_previous = np.diff(sorted_columns, prepend=-1).any(axis=0)
    return order[differs_from_previous]


def _local_cost(rows: Rows, ranks: Ints, levels: Levels, chunks: int) -> LinearCost:
    """Return the cost of a step's transfers on the node of `ranks`."""
    if not len(rows):
        return LinearCost()
    src, dst = np.searchsorted(ranks, (rows.src, rows.dst))  # as local ranks
    share = rows.count / chunks  # of the whole array

    flags = _max_load(dst[_distinct(dst, src)])
    chunks_per_cell = np.gcd.reduce(np.append(rows.count, rows.dst_chunk))
    cells = _max_load(dst, rows.count) / chunks_per_cell
    per_round = STEP + FLAG * flags + CELL * cells

    read_cost = np.where(rows.reduce, READ + REDUCE, READ)
    published = _distinct(src, rows.src_chunk)  # a chunk is published once, however many ranks read it
    per_byte = _max_load(dst, share * read_cost) + PUBLISH * _max_load(src[published], share[published])
    for domain_of in map(np.array, levels):
        fetched = _distinct(domain_of[dst], src, rows.src_chunk)  # and it enters each cache or socket once
        crossing = fetched[domain_of[src[fetched]] != domain_of[dst[fetched]]]
        outgoing = _max_load(domain_of[src[crossing]], share[crossing])
        incoming = _max_load(domain_of[dst[crossing]], share[crossing])
        per_byte = max(per_byte, CROSSING * outgoing, CROSSING * incoming)
    return LinearCost(per_round, per_byte)


def _network_cost(rows: Rows, ranks: Ints, nics: int, chunks: int) -> LinearCost:
    """Return the cost of a step's messages for the node of `ranks`. Consecutive ranks share a NIC."""
    per_packet = PACKET if nics else TCP_PACKET
    costs = []
    for endpoints in (rows.src, rows.dst):
        local_ranks = np.minimum(np.searchsorted(ranks, endpoints), len(ranks) - 1)
        is_here = ranks[local_ranks] == endpoints
        local_ranks = local_ranks[is_here]
        nic = local_ranks * nics // len(ranks)
        share = rows.count[is_here] / chunks
        reduced_share = np.where(rows.reduce[is_here], share, 0.0)
        further_messages = max(0, _max_load(local_ranks) - 1)
        cost = LinearCost(
            per_byte=REDUCE * _max_load(local_ranks, reduced_share),
            hops=float(is_here.any()),
            per_call=MESSAGE * further_messages + per_packet * _max_load(nic),
            sent=_max_load(nic, share),
        )
        costs.append(cost)
    return LinearCost(*np.max(costs, axis=0))


def cost_of(schedule: Schedule, hierarchy: Hierarchy) -> LinearCost:
    """Return the cost of a schedule from `multilevel` whose root is rank 0, or of any schedule on one node."""
    nodes = len(hierarchy.sizes)
    sample_nodes = {0, 1 % nodes, int(hierarchy.sizes.argmax())}  # the root's node, another one, and the largest

    def on_node(step: Step, node: int) -> LinearCost:
        ranks = hierarchy.members(node)
        needs_all_rows = nodes == 1 or schedule.input_chunks
        rows = step.make(None) if needs_all_rows else step.make(int(ranks[0]))
        if nodes > 1 and not step.is_local:
            return _network_cost(rows, ranks, hierarchy.nics, schedule.chunks)
        rows = rows.select(hierarchy.nodes[rows.src] == node)
        return _local_cost(rows, ranks, hierarchy.levels(node), schedule.chunks)

    total = np.zeros(len(LinearCost._fields))
    step_costs: dict[Hashable, NDArray] = {}
    for step in schedule.steps:
        key = step.pattern or step  # steps with the same pattern cost the same
        if key not in step_costs:
            step_costs[key] = np.max([on_node(step, node) for node in sample_nodes], axis=0)
        total += step_costs[key]
    return LinearCost(*total.tolist())


def _slot_counts(collective: str, hierarchy: Hierarchy) -> list[int]:
    """Return the numbers of slots that occupy the same number of ranks in each group, up to some level."""
    size, levels = max(hierarchy.shapes)
    counts = {1}
    width = 1
    for groups in groups_of(levels, size):
        width *= max(map(len, groups))
        counts.add(min(size, width))
    if collective in ("allgather", "reduce_scatter") and hierarchy.size > MOST_CELLS:  # equal slots need one cell each
        counts = {_largest_divisor(hierarchy.size, limit) for limit in counts}
    return sorted(counts)


def _largest_divisor(number: int, limit: int) -> int:
    return max(divisor for divisor in range(1, limit + 1) if number % divisor == 0)


def _between_nodes(collective: str, hierarchy: Hierarchy, outer: str) -> list[Schedule]:
    """Return the schedules that the leaders could run, for a collective other than gather, scatter and all-to-all."""
    nodes = len(hierarchy.sizes)
    racks = hierarchy.racks_of_nodes
    if collective in ("reduce", "bcast"):
        schedules = [algorithms.reduce(nodes, 0)]
        if nodes > 2:
            schedules.append(rooted.circulant_reduce(nodes))
        return schedules
    names = [outer] if outer else _algorithms_between_nodes(collective, nodes)
    if collective == "allreduce":
        return [algorithms.allreduce(name, nodes, racks=racks) for name in names]
    return [algorithms.for_collective("reduce_scatter", name, nodes, racks=racks, has_counts=True) for name in names]


def _algorithms_between_nodes(collective: str, nodes: int) -> list[str]:
    """Return the part of `BETWEEN_NODES` that defines the bits of a bare "shared". The earlier one wins a tie."""
    is_allreduce = collective == "allreduce"
    has_pairs = is_allreduce and nodes.bit_count() == 1
    applies = {
        "recursive_doubling": is_allreduce,
        "ring": 2 < nodes <= MANY_RANKS,
        "halving_doubling": has_pairs,
        "circulant": not has_pairs,
    }
    return [*filter(applies.get, BETWEEN_NODES)]


def _with_slots(collective: str, hierarchy: Hierarchy, count: int, between: Schedule, root: int) -> Schedule:
    return multilevel.BY_COLLECTIVE[collective](multilevel.Slots(hierarchy, count, root), between)


def candidates(collective: str, hierarchy: Hierarchy, has_counts: bool = False, outer: str = "") -> Iterator[Build]:
    """Yield the schedules to choose from; see `choose`.

    On a node with levels, a rank reads from all others directly only if each has data that no other rank needs.
    """
    size = hierarchy.size
    nodes = len(hierarchy.sizes)

    def direct(root: int) -> Schedule:
        return algorithms.for_collective(collective, "direct", size, root)

    if hierarchy.is_flat and collective == "allreduce":
        yield lambda _: algorithms.one_shot(size)
        yield lambda _: algorithms.two_shot(size)
    elif hierarchy.is_flat or (nodes == 1 and collective == "alltoall"):
        yield direct
        if collective == "reduce":  # the root alone would reduce everything
            yield partial(_with_slots, collective, hierarchy, size, algorithms.reduce(1, 0))
    elif collective == "alltoall":
        yield lambda _: multilevel.alltoall(hierarchy)
        if not has_counts and size <= 2 * MOST_CELLS and multilevel.has_rails(hierarchy):
            yield lambda _: multilevel.alltoall_on_rails(hierarchy)
    elif collective in ("gather", "scatter"):
        if nodes == 1:
            yield direct
        yield lambda root: _with_slots(collective, hierarchy, 1, rooted.gather(nodes, hierarchy.nodes[root]), root)
    else:
        schedules = _between_nodes(collective, hierarchy, outer)
        if nodes == 1:
            schedules = schedules[:1]  # no message is sent, so they do not differ
        for between in schedules:
            for count in _slot_counts(collective, hierarchy):
                yield partial(_with_slots, collective, hierarchy, count, between)


class _Candidate(NamedTuple):
    build: Build
    name: str
    cost: LinearCost


@lru_cache(maxsize=64)
def _evaluated(collective: str, hierarchy: Hierarchy, has_counts: bool, outer: str) -> list[_Candidate]:
    """Return each candidate with its name and cost. The only candidate for an all-to-all is not evaluated."""
    builds = [*candidates(collective, hierarchy, has_counts, outer)]
    skips_cost = collective == "alltoall" and len(builds) == 1  # it has a transfer for each pair of ranks
    evaluated = []
    for build in builds:
        schedule = build(0)
        cost = LinearCost() if skips_cost else cost_of(schedule, hierarchy)
        evaluated.append(_Candidate(build, schedule.name, cost))
    return evaluated


def network_of(hierarchy: Hierarchy) -> Model:
    """Return the model of the network between the nodes."""
    return DEFAULT if hierarchy.nics else TCP


def nominal_model(nics: int, link_rate: float | None) -> Nominal:
    """Return the model of links with this rate in bytes/s, or with a usual one. Without `nics`, they carry TCP."""
    usual = DEFAULT if nics else TCP
    beta = 1 / link_rate if link_rate else usual.beta
    gamma = DEFAULT.gamma * usual.alpha / DEFAULT.alpha  # keeps the size from which two nodes halve their sums
    return Nominal(usual.alpha, beta, gamma, DEFAULT.alpha, min(beta, DEFAULT.beta))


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
    network = model or network_of(hierarchy)

    def score(candidate: _Candidate) -> float:
        seconds = candidate.cost.seconds(nbytes, network)
        return seconds / RING_MARGIN if candidate.name.endswith("ring") else seconds

    counts_matter = has_counts and collective == "alltoall"  # other collectives share one entry of the cache
    like = family_of(outer).adds_like or outer  # the same slots give the same bits
    evaluated = _evaluated(collective, hierarchy, counts_matter, like)
    best = min(evaluated, key=score)
    build = best.build if like == outer else [*candidates(collective, hierarchy, False, outer)][evaluated.index(best)]
    return Prediction(build(root), best.cost.seconds(nbytes, network))


def riding_seconds(hierarchy: Hierarchy, nbytes: int, model: Model | None, pattern: str) -> float:
    """Return the time that an array of `nbytes` adds to the same-call check, whose messages are those of `pattern`."""
    model = model or network_of(hierarchy)
    single_slot = _evaluated("allreduce", hierarchy, False, pattern)[0]
    return single_slot.cost.seconds(nbytes, model) - single_slot.cost.seconds(0, model)
