"""The reasons why a call, or a rule of a selection table, is refused. No test here communicates."""

import logging
from types import SimpleNamespace

import pytest

from hpcdist.collectives.agree.call_info import NO_NEIGHBORS, CallInfo
from hpcdist.collectives.agree.signature import MOST_INT32, Signature, plan_problems, problem_of_options
from hpcdist.collectives.choose.auto import MANY_RANKS
from hpcdist.collectives.choose.decide import decide
from hpcdist.collectives.choose.situation import why_unsupported_by_mpi
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.collectives.choose.table_checks import log_unfit


def members(size, rank=0):
    return SimpleNamespace(rank=rank, size=size, topology=tuple(range(size)))


def test_int32_average_is_refused_on_so_many_ranks_that_it_could_overflow():
    signature = Signature("allreduce", 8, "int32", "avg", "auto")
    assert problem_of_options(signature, members(MOST_INT32)) is None
    problem = problem_of_options(signature, members(MOST_INT32 + 1))
    assert problem == "op='avg' on int32 supports at most 32768 ranks, got 32769; use int64"


def test_reproducible_algorithm_refuses_a_codec():
    signature = Signature("allreduce", 8, "float32", "sum", "reproducible", codec="blockwise8")
    problem = next(plan_problems(signature, members(2)))
    assert problem == "reproducible does not support codecs, whose results depend on the array and the schedule"


def test_library_is_not_used_to_broadcast_device_arrays():
    reason = why_unsupported_by_mpi(Signature("bcast", 8, "float32", "sum", "mpi", memory="cuda"))
    assert reason == "on device arrays, hpcdist uses it only for allreduce, reduce_scatter, allgather"


def test_nearby_rule_with_all_pairs_is_not_used_on_many_ranks():
    hosts = tuple(range(MANY_RANKS + 1))
    signature = Signature("allreduce", 1 << 20, "float32", "sum", "auto")
    info = CallInfo(signature, hosts, hosts, not_in_place=NO_NEIGHBORS, not_bounced=NO_NEIGHBORS)
    decision = decide(info, Selection((Rule(MANY_RANKS, MANY_RANKS, "float32", (Bracket(None, "direct"),)),)))
    assert decision.signature.algorithm != "direct"
    assert f"its messages are too many to count on more than {MANY_RANKS} ranks" in decision.why


@pytest.mark.parametrize("rank", [0, 1])
def test_only_rank_0_warns_that_a_table_has_no_rule_for_the_drop_in(caplog, tmp_path, rank):
    path = str(tmp_path / "one-node.json")
    table = Selection((Rule(4, 1, "float32", (Bracket(None, "ring"),)),), path=path)
    with caplog.at_level(logging.WARNING):
        log_unfit(members(4, rank), table)
    warning = f"{path} has no rule for 4 ranks on 4 nodes, so the usual calls stay with the MPI library"
    assert [warning in message for message in caplog.messages] == ([] if rank else [True])
