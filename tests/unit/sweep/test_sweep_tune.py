"""From measurements to a selection table."""

import pytest
from sweep_records import pair, record

from hpcdist.collectives.choose.table import Bracket
from hpcdist.sweep import tune


def measured(times):
    """Records from {algorithm: {nbytes: microseconds}}."""
    return [row for name, line in times.items() for nbytes, us in line.items() for row in pair(name, nbytes, (us, us))]


def test_each_collective_has_its_own_rule():
    others = [*pair("direct", 8, (1.0, 1.0), collective="allgather"), record("MPI_Send 0-1", collective="pingpong")]
    rules = tune.rules([*others, *pair("ring", 8, (9.0, 9.0))])
    assert [(rule.collective, *(each.algorithm for each in rule.choose)) for rule in rules] == [
        ("allreduce", "ring"),
        ("allgather", "direct"),
    ]


def library(nbytes, blocking, nonblocking, check_us, wrong=0):
    return [
        record("MPI_Allreduce", nbytes, us=blocking, segment_nbytes=None, check_us=check_us),
        record("MPI_Iallreduce", nbytes, us=nonblocking, segment_nbytes=None, wrong=wrong),
    ]


@pytest.mark.parametrize(
    ("measured", "winner"),
    [
        ((70, 70, 10), "mpi"),
        ((70, 70, 25), "ring"),  # the check uses up the lead
        ((95, 95, 0), "ring"),  # within the margin
        ((50, 120, 1), "ring"),  # plans would be slower
        ((50, 50, None), "ring"),  # a sweep that did not time the check
        ((50, 50, 1, 7), "ring"),  # wrong elements
    ],
)
def test_the_library_wins_only_by_a_clear_margin(measured, winner):
    (rule,) = tune.rules([record("ring", 8, us=100), *library(8, *measured)])
    assert [bracket.algorithm for bracket in rule.choose] == [winner]


@pytest.mark.parametrize(("plan_us", "wrong", "winner"), [(80, 0, "nccl"), (95, 0, "ring"), (10, 1, "ring")])
def test_nccl_wins_only_if_its_plan_is_correct_and_clearly_faster(plan_us, wrong, winner):
    on_gpu = {"memory": "cuda", "path": "peer"}
    of_nccl = [
        record(name, 8, us=us, segment_nbytes=None, wrong=wrong, **on_gpu)
        for name, us in {"ncclAllReduce": 5, "nccl": plan_us}.items()
    ]
    (rule,) = tune.rules([record("ring", 8, us=100, **on_gpu), *of_nccl])
    assert [bracket.algorithm for bracket in rule.choose] == [winner]


def test_the_library_does_not_stay_the_winner_without_its_margin():
    ours = [record("ring", nbytes, us=100) for nbytes in (8, 64)]
    (rule,) = tune.rules([*ours, *library(8, 10, 10, 0), *library(64, 92, 92, 0)])
    assert [bracket.algorithm for bracket in rule.choose] == ["mpi", "ring"]
    assert not tune.rules(library(8, 10, 10, 0))


@pytest.mark.parametrize(
    ("tree", "bound"),
    [
        ((3, 9), 512),  # three times as fast at one end as it is slow at the other: halfway
        ((3, 27), 406),  # slower than the ring by more than it was faster
        ((9, 27), 256),  # a tie, in which the tree has the benefit of the doubt
        ((9.2, 27), 256),
    ],
)
def test_the_boundary_is_the_crossover_on_a_log_log_scale(tree, bound):
    small, large = tree
    records = measured({"ring": {64: 9, 256: 9, 1024: 3}, "tree": {64: 3, 256: small, 1024: large}})
    (rule,) = tune.rules(records)
    assert (rule.size, rule.nodes, rule.dtype) == (8, 2, "float32")
    assert rule.choose == (Bracket(bound, "tree", 65536), Bracket(None, "ring", 65536))


def test_the_boundary_is_halfway_if_a_winner_lacks_one_of_the_sizes():
    records = measured({"ring": {1024: 3}, "tree": {64: 3, 256: 3, 1024: 27}})
    assert tune.brackets(records) == (Bracket(512, "tree", 65536), Bracket(None, "ring", 65536))


def test_neighbouring_sizes_keep_a_bound_between_them():
    records = measured({"ring": {8: 9, 9: 1}, "tree": {8: 1, 9: 1.06}})
    assert tune.brackets(records) == (Bracket(8, "tree", 65536), Bracket(None, "ring", 65536))


def test_one_winner_is_one_bracket():
    records = measured({"ring": {8: 1, 16: 1}, "tree": {8: 2, 16: 2}})
    assert tune.brackets(records) == (Bracket(None, "ring", 65536),)


def test_a_lead_within_the_noise_changes_nothing():
    records = measured({"ring": {8: 10, 16: 10, 32: 10}, "tree": {8: 20, 16: 9.9, 32: 20}})
    assert [bracket.algorithm for bracket in tune.brackets(records)] == ["ring"]


def test_both_placements_count():
    records = [*pair("ring", 8, (1.0, 9.0)), *pair("tree", 8, (2.0, 2.0))]
    assert [bracket.algorithm for bracket in tune.brackets(records)] == ["tree"]


def test_a_repeated_measurement_does_not_bias_the_choice():
    for other in ({"op": "max"}, {"timing": "sync"}):
        records = [*pair("ring", 8, (10.0, 10.0)), *pair("tree", 8, (12.0, 12.0))]
        for again in (0.1, 1000.0):
            for name in ("ring", "tree"):
                more = [*records, *pair(name, 8, (again, again), **other)]
                assert [bracket.algorithm for bracket in tune.brackets(more)] == ["ring"]
                assert tune.times_of(more) == pytest.approx({("ring", 65536): 10.0, ("tree", 65536): 12.0})


def test_an_algorithm_that_was_measured_in_one_placement_only_is_not_compared_with_others():
    records = [*pair("ring", 8, (10.0, 10.0)), *pair("tree", 8, (12.0, 12.0)), pair("direct", 8, (1.0, 1.0))[0]]
    records += pair("circulant", 8, (11.0, 11.0))
    assert set(tune.times_of(records)) == {(name, 65536) for name in ("ring", "tree", "circulant")}


def test_the_margin_is_on_the_mean_and_not_on_the_product():
    ops = ("sum", "max", "min", "prod")
    times = {"ring": 1.04, "tree": 1.0}  # 17 % apart in the product
    records = [each for name, us in times.items() for op in ops for each in pair(name, 8, (us, us), op=op)]
    assert tune.brackets(records, before=("ring", 65536))[0].algorithm == "ring"


def test_neither_the_library_nor_a_wrong_algorithm_is_chosen():
    records = [
        record("MPI_Allreduce", us=1),
        record("tree", us=2, wrong=1),
        record("tree", 8, us=2),
        record(us=9),
    ]
    (rule,) = tune.rules(records)
    assert rule.choose == (Bracket(None, "ring", 65536),)


def test_no_fixed_algorithm_of_the_library_is_chosen():
    assert [b.algorithm for b in tune.rules([record("library:ring", us=1), record(us=9)])[0].choose] == ["ring"]


def test_the_best_segment_of_each_size_is_in_the_table():
    records = [
        *(record(nbytes=n, us=us, segment_nbytes=65536) for n, us in ((1024, 5), (4096, 9), (65536, 9))),
        *(record(nbytes=n, us=us, segment_nbytes=1 << 20) for n, us in ((4096, 5), (65536, 5))),
        *(record("tree", n, us=7, segment_nbytes=65536) for n in (1024, 4096, 65536)),
    ]
    assert tune.brackets(records) == (Bracket(2048, "ring", 65536), Bracket(None, "ring", 1 << 20))


def test_each_type_and_each_number_of_ranks_has_its_rule():
    records = [record(), record(dtype="float64"), record(ranks=4)]
    keys = [(rule.size, rule.nodes, rule.dtype) for rule in tune.rules(records)]
    assert keys == [(4, 2, "float32"), (8, 2, "float32"), (8, 2, "float64")]


def test_no_records_give_no_rules():
    assert tune.rules([]) == ()


def test_host_memory_and_each_path_of_device_memory_have_rules_of_their_own():
    records = [
        record("ring", us=1, memory="cuda", path="staged"),
        record("tree", us=2, memory="cuda", path="staged"),
        record("shared", us=1, memory="cuda", path="peer"),
        record("ring", us=9),
        record("tree", us=5),
    ]
    rules = tune.rules(records)
    assert [(rule.memory, rule.path, rule.choose[0].algorithm) for rule in rules] == [
        ("host", "host", "tree"),
        ("cuda", "peer", "shared"),
        ("cuda", "staged", "ring"),
    ]


def on_five_hosts(algorithm, us, nbytes=1 << 25, **fields):
    return record(algorithm, nbytes, us=us, ranks=5, nodes=5, **fields)


@pytest.mark.parametrize(
    ("rival_us", "fastest_us", "winner"), [(93, 100, "ring"), (85, 100, "direct"), (85, 80, "ring")]
)
def test_a_rule_departs_from_auto_only_for_a_clear_gain_and_ends_with_the_sweep(rival_us, fastest_us, winner):
    (rule,) = tune.rules([on_five_hosts("ring", 100, time_us_min=fastest_us), on_five_hosts("direct", rival_us)])
    assert rule.choose[-1] == Bracket(1 << 25, winner, 65536)


def test_a_winner_does_not_stay_without_its_clear_gain():
    smaller = [on_five_hosts("ring", 100, 1 << 23), on_five_hosts("direct", 50, 1 << 23)]
    for larger in ([on_five_hosts("ring", 100)], []):
        (rule,) = tune.rules([*smaller, *larger, on_five_hosts("direct", 98)])
        assert [(each.max_bytes, each.algorithm) for each in rule.choose[-2:]] == [
            (1 << 24, "direct"),
            (1 << 25, "ring"),
        ]


def test_small_calls_keep_sending_their_data_with_the_check():
    (rule,) = tune.rules([on_five_hosts("recursive_doubling", 100, 8), on_five_hosts("tree", 70, 8)])
    assert rule.choose[0].algorithm == "recursive_doubling"


def test_sizes_below_the_measured_ones_keep_the_usual_algorithm():
    times = {tune.usual_algorithm("allreduce", 5, 5, 16 << 20): 100.0, "direct": 50.0}
    (rule,) = tune.rules([record(name, 16 << 20, us=us, ranks=5, nodes=5) for name, us in times.items()])
    assert rule.choose[0].algorithm == "recursive_multiplying:4"
    assert (rule.choose[-2].max_bytes, rule.choose[-1].algorithm) == (8 << 20, "direct")


def test_a_sweep_without_the_higher_radices_is_compared_with_one_partner_per_step():
    nbytes = 256 << 10
    assert ":" in tune.usual_algorithm("allreduce", 5, 5, nbytes)
    usual = tune.usual_algorithm("allreduce", 5, 5, nbytes, one_partner=True)
    (rule,) = tune.rules([on_five_hosts(usual, 100, nbytes), on_five_hosts("direct", 97, nbytes)])
    assert (rule.choose[-1].max_bytes, rule.choose[-1].algorithm) == (nbytes, usual)
