"""The choice of "auto" between nodes, and the pipeline of binary blocks."""

import pytest

from hpcdist.collectives.agree.call_info import CallInfo
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.choose.decide import decide
from hpcdist.collectives.choose.decision import chosen_schedule
from hpcdist.schedule.cost import traffic

KIB = 1 << 10


def decision(nodes, per_node, nbytes, mbit, algorithm="auto", shares=True, **more):
    topology = tuple(rank // per_node for rank in range(nodes * per_node))
    signature = Signature("allreduce", nbytes // 4, "float32", "sum", algorithm)
    memory = {"not_in_place": "private", "not_bounced": None if shares and per_node > 1 else "off"}
    return decide(
        CallInfo(signature, topology, topology, None, True, nics=0, link_rate=mbit * 1e6 / 8, **memory, **more), None
    )


@pytest.mark.parametrize("nodes", [3, 5, 6, 7, 10, 12, 33])
@pytest.mark.parametrize(("per_node", "shares"), [(1, False), (3, True), (3, False)])
@pytest.mark.parametrize(("nbytes", "mbit"), [(48 * KIB, 20), (512 * KIB, 1000), (8192 * KIB, 10_000)])
def test_auto_sends_the_least_bytes_where_the_link_is_the_limit(nodes, per_node, shares, nbytes, mbit):
    chosen = decision(nodes, per_node, nbytes, mbit, shares=shares)
    assert traffic(chosen_schedule(chosen), chosen.topology).sent <= 1.06 * 2 * (nodes - 1) / nodes


@pytest.mark.parametrize("nodes", [3, 4, 6, 7, 24])
@pytest.mark.parametrize("mbit", [0, 100, 25_000])
def test_shared_memory_does_not_change_the_algorithm_between_nodes(nodes, mbit):
    for nbytes in (KIB << power for power in range(0, 16, 2)):
        alone, shared = (decision(nodes, per_node, nbytes, mbit).signature.algorithm for per_node in (1, 4))
        if (nodes, alone) == (4, "recursive_multiplying:4"):  # the same bits with fewer copies; see `keeps_doubling`
            alone = "recursive_doubling"
        assert shared == f"shared:{alone}"


@pytest.mark.parametrize(
    ("mbit", "text"), [(20, "have 20 Mbit/s"), (1000, "have 1 Gbit/s"), (0, "assumed to have 10 Gbit/s")]
)
@pytest.mark.parametrize("per_node", [1, 2])
def test_the_reason_names_the_rate(mbit, text, per_node):
    assert text in decision(5, per_node, 64 * KIB, mbit).why


@pytest.mark.parametrize("mbit", [0, 20, 400_000])
def test_a_named_algorithm_has_the_same_order_at_any_rate(mbit):
    assert chosen_schedule(decision(12, 4, 256 * KIB, mbit, "shared")).name.endswith("+circulant")


@pytest.mark.parametrize(
    ("nodes", "per_node", "kib", "chunks"),
    [(6, 1, 2048, 16), (3, 2, 2048, 16), (6, 1, 1024, 4), (7, 1, 8192, 4), (4, 1, 8192, 4), (1, 6, 8192, 4)],
)
def test_two_blocks_are_pipelined_for_large_arrays_between_nodes(nodes, per_node, kib, chunks):
    assert chosen_schedule(decision(nodes, per_node, kib * KIB, 1000, "binary_blocks")).chunks == chunks
