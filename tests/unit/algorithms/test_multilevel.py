"""Multilevel schedules are right on any machine, and the cost model's choice stays within its bounds on the network."""

import math
import random

import numpy as np
import pytest
from support.machines import machine, sent_by_nodes

from hpcdist.collectives.choose import levels
from hpcdist.schedule.hierarchy import RADIX, Hierarchy, groups_of, levels_of
from hpcdist.schedule.verify import verify
from hpcdist.tools.verify.host_programs import BOUNCED, MESSAGES, ZERO_COPY, check_program

COLLECTIVES = ("allreduce", "reduce", "bcast", "reduce_scatter", "allgather", "gather", "scatter", "alltoall")
MIB = 1 << 20


def draw_machine(luck, most):
    """Draw equal or unequal nodes, in blocks or mixed, with ranks that are bound to caches, sockets or nothing."""
    nodes, equal = luck.choice([1, 1, 2, 3, 4, 5]), luck.randrange(2, 5)
    sizes = [equal] * nodes if luck.random() < 0.3 else [luck.randint(1, most // nodes + 1) for _ in range(nodes)]
    topology = [node for node, size in enumerate(sizes) for _ in range(size)] + [0] * (sum(sizes) == 1)
    if luck.random() < 0.3:
        luck.shuffle(topology)
    caches, bound = [luck.randrange(6) for _ in topology], luck.choice([0, 1, 2, 2])
    return Hierarchy(topology, [(cache // 3, cache)[:bound] for cache in caches])


@pytest.mark.sampled
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 30))])
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_every_candidate_passes_the_verifier(collective, seed):
    luck = random.Random(f"{collective}{seed}")
    for _ in range(8):
        hierarchy = draw_machine(luck, 80)
        for build in levels.candidates(collective, hierarchy):
            schedule = build(luck.randrange(hierarchy.size))
            verify(schedule)
            for step in schedule.steps:
                rows, rank = step.rows(), luck.randrange(hierarchy.size)
                assert {*step.rows_of(rank)} == {*rows.select((rows.src == rank) | (rows.dst == rank))}
                assert not step.is_local or (hierarchy.nodes[rows.src] == hierarchy.nodes[rows.dst]).all()


@pytest.mark.sampled
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 30))])
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_programs_are_right_in_random_interleavings(collective, seed):
    luck = random.Random(f"{collective}{seed}")
    for mode in (BOUNCED, BOUNCED, BOUNCED, ZERO_COPY if collective == "allreduce" else MESSAGES):
        hierarchy = draw_machine(luck, 10)
        schedule = luck.choice([*levels.candidates(collective, hierarchy)])(luck.randrange(hierarchy.size))
        count = luck.choice([0, 1, 3 * hierarchy.size + 1, 100 * schedule.chunks + 1])
        count -= count % hierarchy.size * (collective == "alltoall")
        average = "reduce" in collective and luck.random() < 0.5
        check_program(schedule, hierarchy, mode, count, seed, average, collective != "alltoall" and luck.random() < 0.5)


@pytest.mark.parametrize(
    ("domains", "widths"),
    [
        ([(rank // 64, rank // 64, rank // 8) for rank in range(128)], [8, 8, 2]),
        ([(rank % 2, rank % 2, rank % 2 * 8 + rank // 16) for rank in range(128)], [8, 8, 2]),  # mapped by socket
        ([(rank // 96, rank // 96, rank // 8) for rank in range(192)], [8, 6, 2, 2]),
        ([(rank // 56, rank // 14, rank // 56) for rank in range(112)], [7, 2, 4, 2]),  # NUMA nodes inside an L3
        ([(rank // 6, -1, -1) for rank in range(12)], [6, 2]),  # bound to sockets
        ([(0, 0, 0), (0, 0, 0), (1, 1, 8), (-1, -1, -1)], [4]),  # one rank is unbound
        ([()] * 100, [8, 7, 2]),
        ([(0, 0, 0), (1, 1, 8)], [2]),
        ([()], [1]),
    ],
)
def test_levels_follow_the_domains_in_small_groups(domains, widths):
    found = levels_of(tuple(domains))
    assert [max(map(len, groups)) for groups in groups_of(found, len(domains))] == widths
    assert max(widths) <= RADIX
    if found and domains[0]:
        assert len({*zip(found[0], domains, strict=True)}) == len({*found[0]})  # no finest group spans two domains


@pytest.mark.paired(times=2)
@pytest.mark.parametrize("per_node", [8, 96, 128])
@pytest.mark.parametrize("nodes", [4, 5, pytest.param(64, marks=pytest.mark.long)])
@pytest.mark.parametrize("nics", [1, 0], ids=["RDMA", "TCP"])
def test_nodes_send_little_more_than_they_must(nodes, per_node, nics):
    hierarchy, share = machine(nodes, per_node, nics), (nodes - 1) / nodes
    bounds = {"allreduce": 1.15 * 2 * share, "allgather": 1.15 * share, "reduce_scatter": 1.15 * share}
    for collective in COLLECTIVES[:5]:
        sent = {}
        for nbytes in (1 << power for power in range(8, 29 if nodes == 64 else 33)):
            schedule = levels.choose(collective, hierarchy, nbytes, root=per_node + 1).schedule
            if schedule.name not in sent:
                sent[schedule.name] = sent_by_nodes(schedule, hierarchy).max()
            limit = bounds.get(collective, 2.2) if nbytes >= MIB else 1 + math.log2(nodes)
            assert sent[schedule.name] <= limit, (collective, nbytes, schedule.name)


@pytest.mark.parametrize(
    "topology", [[0, 1, 2, 3, 4] * 24, [0] * 96 + [1] * 7 + [2] * 40 + [3]], ids=["mixed", "unequal"]
)
def test_placement_does_not_add_to_the_traffic(topology):
    hierarchy = Hierarchy(topology)
    for collective, limit in {"allreduce": 1.6, "reduce_scatter": 1, "bcast": 1.6}.items():
        assert sent_by_nodes(levels.choose(collective, hierarchy, 16 * MIB).schedule, hierarchy).max() <= limit + 1e-9


def test_more_ranks_use_the_network_for_larger_arrays_and_more_nics():
    def senders(hierarchy, nbytes):
        steps = levels.choose("allreduce", hierarchy, nbytes).schedule.steps
        return {rank for step in steps if not step.is_local for rank in step.make(0).src.tolist() if rank < 128}

    counts = [len(senders(machine(4, 128), 1 << power)) for power in range(6, 30, 3)]
    assert counts == sorted(counts)
    assert counts[0] <= 8 < 64 <= counts[-1]
    assert {rank // 32 for rank in senders(machine(4, 128, nics=4), 64 << 10)} == {0, 1, 2, 3}


@pytest.mark.parametrize("shape", [(1, 2), (1, 8), (1, 128), (4, 6), (5, 128)], ids=str)
def test_predicted_time_has_no_cliffs(shape):
    for collective in COLLECTIVES[:5]:
        seconds = [levels.choose(collective, machine(*shape), 1 << power).seconds for power in range(8, 30)]
        ratios = np.divide(seconds[1:], seconds[:-1])
        assert 1 <= ratios.min() <= ratios.max() <= 2.05


def test_all_to_all_of_small_equal_blocks_sends_one_message_per_rank_and_node():
    hierarchy = machine(4, 16)
    for has_counts, messages in ((False, 3), (True, 48)):
        steps = levels.choose("alltoall", hierarchy, 4096, has_counts=has_counts).schedule.steps
        assert sum((step.rows_of(0).src == 0).sum() for step in steps if not step.is_local) == messages
