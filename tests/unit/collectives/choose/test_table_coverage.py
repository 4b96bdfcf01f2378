"""Selection tables for every collective and for nearby rank counts, and the upgrade from format 1."""

import json
from itertools import permutations

import pytest

from hpcdist import algorithms
from hpcdist.collectives.choose.table import COLLECTIVES, Bracket, Rule, Selection


def rule(size, nodes, algorithm, collective="allreduce", dtype="float32", max_bytes=None):
    return Rule(size, nodes, dtype, (Bracket(max_bytes, algorithm),), collective=collective)


def chosen(rules, size, nodes, collective="allreduce", dtype="float32"):
    choice = Selection(tuple(rules)).choose(size, nodes, dtype, 64, collective=collective)
    return choice and choice.algorithm


def test_collectives_are_kept_apart(tmp_path):
    rules = tuple(rule(4, 1, "mpi", name, max_bytes=number) for number, name in enumerate(COLLECTIVES))
    Selection(rules).write(tmp_path / "t.json")
    table = Selection.load(tmp_path / "t.json")
    assert table.rules == rules
    assert [table.limits(5, 1, "float32", collective=name) for name in COLLECTIVES] == [[n] for n in range(8)]


@pytest.mark.parametrize("dtype", ["float64", "void56"])
def test_only_a_collective_that_does_not_reduce_uses_the_rule_of_any_dtype(dtype):
    rules = [rule(4, 1, "ring", "bcast"), rule(4, 1, "ring", "reduce")]
    assert (chosen(rules, 4, 1, "bcast", dtype), chosen(rules, 4, 1, "reduce", dtype)) == ("ring", None)


@pytest.mark.parametrize(
    ("size", "nodes", "algorithm"),
    [(4, 2, "ring"), (11, 2, "ring"), (12, 2, "tree"), (32, 4, "tree"), (33, 4, None), (16, 5, None), (8, 1, None)],
)
def test_the_nearest_rule_within_a_factor_of_two_is_used(size, nodes, algorithm):
    assert chosen([rule(8, 2, "ring"), rule(16, 2, "tree")], size, nodes) == algorithm


def test_one_node_and_one_rank_are_near_nothing_else():
    assert chosen([rule(4, 1, "ring")], 4, 2) is chosen([rule(1, 1, "ring")], 2, 1) is None


def test_a_tie_does_not_depend_on_the_order_of_the_rules():
    assert {chosen(rules, 8, 1) for rules in permutations([rule(4, 1, "ring"), rule(16, 1, "tree")])} == {"tree"}


def test_an_exact_rule_excludes_nearby_ones():
    assert chosen([rule(5, 1, "tree"), rule(4, 1, "ring", dtype="int32")], 4, 1) == "ring"
    assert chosen([rule(5, 1, "tree"), rule(4, 1, "ring", max_bytes=8)], 4, 1) is None


@pytest.mark.parametrize(
    ("collective", "algorithm"),
    [("allreduce", "sparing:3"), ("allreduce", "mine"), ("allreduce", "a.py:f")],
)
def test_an_algorithm_that_may_not_exist_is_passed_over(collective, algorithm):
    rules = [rule(8, 2, algorithm, collective), rule(12, 2, "ring", collective)]
    assert (chosen(rules, 8, 2, collective), chosen(rules, 7, 2, collective)) == (algorithm, "ring")


@pytest.mark.parametrize("name", [*algorithms.ALLREDUCE, "multi_ring:4", "multi_tree:4+2", "pipelined", "shared:ring"])
def test_an_allreduce_that_carries_over_exists_on_unequal_nodes(name):
    assert chosen([rule(8, 2, name)], 5, 3) == name
    assert algorithms.allreduce(name, 5, (0, 0, 0, 1, 2)).size == 5


def test_the_reason_names_the_nearby_rule():
    table = Selection((rule(12288, 96, "ring", "allgather"),), path="t.json")
    assert table.choose(16384, 128, "float32", 8, collective="allgather").why == (
        "t.json selects it for allgather on 12288 ranks on 96 nodes and float32 buffers of any size, "
        "the nearest usable rule to 16384 ranks on 128 nodes"
    )


def written(tmp_path, number, algorithm, **more):
    rules = [
        {"size": 3, "nodes": 1, "dtype": "float32", "choose": [{"max_bytes": None, "algorithm": algorithm}], **more}
    ]
    (tmp_path / "t.json").write_text(json.dumps({"hpcdist_selection": number, "rules": rules}))
    return tmp_path / "t.json"


def test_format_1_is_read_as_allreduce_rules_and_written_as_format_2(tmp_path):
    table = Selection.load(written(tmp_path, 1, "ring"))
    assert table.rules == (rule(3, 1, "ring"),)
    table.write(tmp_path / "new.json")
    assert json.loads((tmp_path / "new.json").read_text())["hpcdist_selection"] == 2


@pytest.mark.parametrize(
    ("number", "collective", "algorithm", "message"),
    [
        (1, "allreduce", "mpi", "need hpcdist_selection 2"),
        (1, "allreduce", "racks", "If you mean an algorithm of your own, give it another name"),
        (1, "bcast", "ring", "need hpcdist_selection 2"),
        (2, "scan", "ring", "collective: expected one of allreduce"),
        (2, "gather", "ring", "gather on 3 ranks has no algorithm 'ring'; choose from direct"),
        (2, "allgather", "tree", "allgather on 3 ranks has no algorithm"),
    ],
)
def test_an_impossible_rule_is_refused(tmp_path, number, collective, algorithm, message):
    with pytest.raises(ValueError, match=message):
        Selection.load(written(tmp_path, number, algorithm, collective=collective))
