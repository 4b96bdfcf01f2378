"""Algorithm selection as a pure function of the gathered information, tested without communication."""

import pytest

from hpcdist.algorithms import MULTI_NIC
from hpcdist.collectives.agree.call_info import NO_FLAGS, NO_NEIGHBORS, OTHER_NODES, CallInfo
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.choose.decide import decide
from hpcdist.collectives.choose.decision import chosen_schedule
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.device import paths
from hpcdist.errors import ArgumentError
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.cost import Model
from hpcdist.schedule.lower import lower
from hpcdist.schedule.program import OpKind
from hpcdist.schedule.reach import reach
from hpcdist.transport.shared_memory import NO_SHARED_BUFFERS

ONE, TWO = (0, 0, 0, 0), (0, 0, 1, 1)
PLACES = "the ranks' result buffers come from different hpcdist.empty calls"
RING = Selection([Rule(4, 1, "float32", [Bracket(None, "ring", 1 << 16)])])


def call_info(algorithm="auto", nbytes=1 << 20, hosts=ONE, **known):
    signature = Signature("allreduce", nbytes // 4, "float32", "sum", algorithm)
    usual = {"compiled": True, "not_in_place": NO_SHARED_BUFFERS, "not_bounced": None}
    return CallInfo(signature, hosts, hosts, **usual | known)


@pytest.mark.parametrize(
    ("known", "algorithm", "bounced"),
    [
        (call_info(), "shared", True),
        (call_info(nbytes=8), "shared", True),
        (call_info(not_bounced=NO_FLAGS, compiled=False), "binary_blocks", False),
        (call_info(not_in_place=None), "shared", False),
        (call_info(not_in_place=None, nbytes=4096), "shared", True),
        (call_info(not_in_place=None, nbytes=4100), "shared", False),
        (call_info(not_in_place=None, not_bounced=NO_FLAGS, compiled=False), "shared", False),
        (call_info(not_in_place=PLACES), "shared", True),
        (call_info("ring"), "ring", False),
        (call_info("ring", not_in_place=None), "ring", False),
        (call_info("shared"), "shared", True),
        (call_info("shared:ring", hosts=TWO, not_in_place=None), "shared:ring", False),
        (call_info("shared:ring", hosts=TWO), "shared:ring", True),
        (call_info(hosts=TWO), "shared:halving_doubling", True),
        (call_info(hosts=TWO, not_in_place=None), "shared:halving_doubling", False),
        (call_info(hosts=(0, 1, 2, 3), not_bounced=NO_NEIGHBORS), "circulant:4", False),
    ],
)
def test_choice_of_algorithm_and_bounce_buffers(known, algorithm, bounced):
    decision = decide(known, None)
    assert (decision.signature.algorithm, decision.bounced) == (algorithm, bounced)
    assert decision.path == "host"


def test_small_shared_arrays_use_messages_without_compiled_polling():
    known = call_info(nbytes=512, not_in_place=None, not_bounced=NO_FLAGS, compiled=False)
    decision = decide(known, None)
    assert decision.signature.algorithm != "shared"
    assert "messages are faster" in decision.why


def test_bounce_buffers_on_several_nodes_follow_the_levels():
    decision = decide(call_info("shared:tree", hosts=TWO), None)
    assert decision.by_levels.schedule.name == "multilevel:2+tree"
    assert not decision.is_direct


def test_multi_nic_algorithms_are_considered_if_nodes_have_several():
    hosts = tuple(rank // 4 for rank in range(12))
    model = Model(alpha=1e-6, node_alpha=1e-7, node_beta=1e-11)
    for nics, is_used in ((1, False), (4, True)):
        known = call_info(nbytes=1 << 28, hosts=hosts, not_bounced=NO_FLAGS, nics=nics)
        name = decide(known, Selection([], model=model)).signature.algorithm
        assert (name.partition(":")[0] in MULTI_NIC) == is_used


def test_selection_table_takes_precedence_over_bounce_buffers():
    decision = decide(call_info(), RING)
    assert (decision.signature.algorithm, decision.segment_nbytes, decision.bounced) == ("ring", 1 << 16, False)


@pytest.mark.parametrize(
    ("known", "why"),
    [
        (call_info("shared", not_bounced=NO_FLAGS, compiled=False), "compiled code on all ranks"),
        (
            call_info("shared", hosts=TWO, not_bounced=OTHER_NODES),
            "no rank's result buffer was allocated with hpcdist.empty",
        ),
        (call_info("shared", hosts=TWO, not_in_place=PLACES, not_bounced=OTHER_NODES), "different hpcdist.empty calls"),
    ],
)
def test_unavailable_requested_algorithm_is_rejected(known, why):
    with pytest.raises(ArgumentError, match=why):
        decide(known, None)


@pytest.mark.parametrize(
    ("device", "path", "algorithm"),
    [
        (paths.PathSupport(1, None, None, None, "nobody"), "peer", "shared"),
        (paths.PathSupport(2, None, None, True, "a probe"), "aware", "binary_blocks"),
        (paths.PathSupport(2, None, None, None, "nobody"), "staged", "binary_blocks"),
    ],
)
def test_device_path_affects_the_algorithm(device, path, algorithm):
    decision = decide(call_info(device=device), None)
    assert (decision.path, decision.signature.algorithm, decision.bounced) == (path, algorithm, False)


def test_decision_includes_its_reason():
    decision = decide(call_info(not_in_place=PLACES, has_shared_arrays=True), None)
    assert "zero-copy is unavailable" in decision.why
    assert "bounce buffers" in decision.why


@pytest.mark.parametrize("is_aware", [False, True])
def test_all_gpus_of_two_nodes_send_equal_shares_between_them(is_aware):
    hosts, nbytes = (0, 0, 0, 0, 1, 1, 1, 1), 64 << 20
    device = paths.PathSupport(2, None, None, is_aware, "a probe", is_tested=True)
    decision = decide(call_info(nbytes=nbytes, hosts=hosts, device=device, nics=0), None)
    schedule = chosen_schedule(decision)
    for rank, node in enumerate(hosts):
        inside = reach(schedule, range(4 * node, 4 * node + 4))
        program = lower(schedule, rank, ChunkMap.near_equal(schedule, nbytes), 1 << 20, not is_aware, reachable=inside)
        sends = [each for each in program.operations if each.kind is OpKind.SEND]
        assert {hosts[each.peer] for each in sends} == {1 - node}
        assert sum(each.count for each in sends) == nbytes // 4
