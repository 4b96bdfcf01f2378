"""The schedules for racks, and what `auto` makes of them."""

import random

import numpy as np
import pytest

from hpcdist import algorithms
from hpcdist.algorithms.racks import uplink_load
from hpcdist.algorithms.table import FAMILIES
from hpcdist.collectives.agree.call_info import CallInfo
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.choose.decide import decide
from hpcdist.collectives.choose.decision import chosen_schedule
from hpcdist.schedule import cost
from hpcdist.schedule.verify import check_rank_views, verify
from hpcdist.tools.verify.host_programs import BOUNCED, MESSAGES, ZERO_COPY, check_program
from hpcdist.util.host.placement import numbered

MIB = 1 << 20
COLLECTIVES = "allreduce", "reduce_scatter", "allgather"
NAMES = "racks", "racks:circulant+3", "racks:binary_blocks", "racks:halving_doubling+2", "by_rack", "by_rack:circulant"


def placed(sizes, seed, per_node=(1,)):
    """Return the node and the rack of each rank, in random order."""
    luck, racks = random.Random(seed), [rack for rack, size in enumerate(sizes) for _ in range(size)]
    nodes = [node for node in range(len(racks)) for _ in range(luck.choice(per_node))]
    luck.shuffle(nodes)
    return numbered(nodes), numbered(racks[node] for node in nodes)


def build(collective, name, nodes, racks):
    if collective == "allreduce":
        return algorithms.allreduce(name, len(nodes), nodes, racks)
    return algorithms.for_collective(collective, name, len(nodes), topology=nodes, racks=racks)


def chosen(collective, nodes, racks, nbytes, algorithm="auto"):
    signature = Signature(collective, nbytes // 4, "float32", "sum", algorithm)
    alone = "no two ranks share a node" if len(set(nodes)) == len(nodes) else None
    return decide(CallInfo(signature, nodes, nodes, None, True, "no", alone, nics=0, racks=racks), None)


@pytest.mark.sampled
@pytest.mark.parametrize("collective", COLLECTIVES)
@pytest.mark.parametrize("seed", [pytest.param(s, marks=[pytest.mark.soak] * (s % 4 in (1, 2))) for s in range(24)])
def test_schedules_are_right_for_unequal_racks_in_any_order(collective, seed):
    luck = random.Random(seed)
    sizes = [luck.randint(1, 4) for _ in range(luck.randint(1, 4))]
    nodes, racks = placed(sizes, seed, (1, 2) if seed % 4 == 3 else (1,))
    is_shared = algorithms.layered(nodes) and seed % 8 == 3
    schedule = build(collective, "shared:" * is_shared + NAMES[seed // 4], nodes, racks)
    verify(schedule)
    check_rank_views(schedule, range(len(schedule.steps)))
    if len(nodes) <= 8:
        for mode in [BOUNCED, *[ZERO_COPY] * (collective == "allreduce")] if is_shared else [MESSAGES]:
            check_program(schedule, nodes, mode, 211, seed)


@pytest.mark.sampled
@pytest.mark.parametrize("sizes", [(4, 3), (3, 3, 1), (3, 2, 2), (6, 1), (4, 4, 4, 4), (7, 5, 2)], ids=str)
@pytest.mark.parametrize("per_node", [(1,), (2, 3)], ids=["one rank per node", "several"])
def test_auto_sends_the_least_through_the_uplinks_and_costs_little_with_full_bandwidth(sizes, per_node):
    nodes, racks = placed(sizes, 1, per_node)
    schedule, blind = (chosen_schedule(chosen("allreduce", nodes, known, 64 * MIB)) for known in (racks, None))
    assert uplink_load(schedule, racks) == pytest.approx(2 - 2 / len(sizes))
    assert uplink_load(blind, racks) > 1.5 * uplink_load(schedule, racks)
    if len(per_node) == 1:
        assert cost.count(schedule).sent.max() / schedule.chunks <= 1.1 * (2 - 2 / len(nodes))


@pytest.mark.parametrize("collective", COLLECTIVES[1:])
@pytest.mark.parametrize("per_node", [(1,), (2,)], ids=["one rank per node", "two"])
def test_each_phase_alone_sends_the_least_through_the_uplinks_of_equal_racks(collective, per_node):
    nodes, racks = placed((4, 4), 2, per_node)
    assert uplink_load(chosen_schedule(chosen(collective, nodes, racks, 64 * MIB)), racks) == 0.5


def test_many_racks_get_a_ring_in_their_order():
    nodes, racks = placed((3,) * 12, 3)
    decision = chosen("allreduce", nodes, racks, 256 * MIB)
    assert decision.signature.algorithm == "by_rack:ring"
    assert decision.why.endswith("adapted to 12 racks")
    assert uplink_load(chosen_schedule(decision), racks) < 2


@pytest.mark.parametrize(("algorithm", "nbytes"), [("ring", 64 * MIB), ("reproducible", 64 * MIB), ("auto", 1024)])
def test_named_algorithms_and_small_arrays_ignore_racks(algorithm, nbytes):
    nodes, racks = placed((4, 3), 4)
    with_racks, without = (
        chosen_schedule(chosen("allreduce", nodes, each, nbytes, algorithm)) for each in (racks, None)
    )
    assert with_racks.text() == without.text()


def test_unequal_counts_get_one_chunk_per_rank():
    schedule = algorithms.for_collective("allgather", "racks:ring+4", 4, racks=(0, 1, 0, 1), has_counts=True)
    assert np.array_equal(schedule.contract.owner, range(4))


@pytest.mark.parametrize("name", ["racks:tree", "racks:ring+0", "racks:ring+x", "by_rack:shared", "shared:racks:mpi"])
def test_invalid_parameters_are_refused(name):
    with pytest.raises(ValueError, match=r"choose from|pipeline pieces"):
        algorithms.check(name)


@pytest.mark.parametrize("name", FAMILIES, ids="{} family".format)
def test_no_built_in_name_can_be_registered(name, monkeypatch):
    monkeypatch.setattr(algorithms.custom, "_registered", {})
    with pytest.raises(ValueError, match="built-in"):
        algorithms.register(name, algorithms.ring)
