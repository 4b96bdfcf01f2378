"""Expert parallelism without MPI: routing, replica placement, token assignment and migration."""

import itertools
from collections import Counter

import numpy as np
import pytest
from support.graph_cases import play_graph, programs_of, run_serially

from hpcdist.graph.transition import transition
from hpcdist.kernels.reduce import DTYPES
from hpcdist.kernels.rows import Sums, spread_rows, sum_rows, summed
from hpcdist.parallel.experts import Router, balance, layout_of, migration, rebias, repair, split, to_slots

# --- routing ---

LOGITS = np.array(
    [[1, -0.5, 0.2, 0.1, 2, -2, 0.7, 0.6], [-1, -1.2, -0.9, -1.1, -3, -0.8, -2, -2.1]],
    np.float32,
)


@pytest.mark.parametrize(
    ("bias", "experts", "weights"),
    [
        (None, [[0, 6, 7], [2, 0, 3]], [[0.357503, 0.326758, 0.315739], [0.357855, 0.332959, 0.309187]]),
        # the bias affects which experts are chosen, but not their weights
        (
            [0, 0, 0, 0, 0, 0, 0.3, 0.3],
            [[6, 7, 0], [6, 7, 2]],
            [[0.326758, 0.315739, 0.357503], [0.230410, 0.210876, 0.558713]],
        ),
        # a uniform negative bias changes nothing: experts in unselected groups must still rank last
        ([-0.5] * 8, [[0, 6, 7], [2, 0, 3]], [[0.357503, 0.326758, 0.315739], [0.357855, 0.332959, 0.309187]]),
    ],
)
def test_routing_matches_deepseek(bias, experts, weights):
    chosen, found = Router(top_k=3, groups=4, group_limit=2).choose(LOGITS, None if bias is None else np.array(bias))
    assert chosen.tolist() == experts
    np.testing.assert_allclose(found, weights, atol=1e-6)
    assert found.dtype == np.float32


def test_ties_choose_the_first_experts_and_extreme_logits_are_safe():
    for router in (Router(3), Router(3, groups=4, group_limit=2)):
        assert router.choose(np.zeros((5, 8)))[0].tolist() == [[0, 1, 2]] * 5
        chosen, weights = router.choose(np.array([[-200, 200, 0, 0, -200, -200, -200, -200.0]]))
        assert chosen[0, 0] == 1
        assert weights.sum() == pytest.approx(1)
    assert Router(2).choose(np.full((1, 4), -200.0))[1].tolist() == [[0, 0]]
    assert Router(2).choose(np.zeros((0, 4)))[0].shape == (0, 2)


def test_router_gradient_matches_finite_differences():
    router, rng, step = Router(3, groups=4, group_limit=2, scale=2.5), np.random.default_rng(0), 1e-2
    logits, slopes = rng.normal(size=(6, 16)), rng.normal(size=(6, 3))
    chosen, _ = router.choose(logits)

    def loss(changed):
        scores = 1 / (1 + np.exp(-np.take_along_axis(changed, chosen, axis=1)))
        return (slopes * scores * 2.5 / scores.sum(axis=1, keepdims=True)).sum()

    wanted = np.zeros_like(logits)
    for place in np.ndindex(*logits.shape):
        change = np.zeros_like(logits)
        change[place] = step
        wanted[place] = (loss(logits + change) - loss(logits - change)) / (2 * step)
    np.testing.assert_allclose(router.gradient(logits, chosen, slopes), wanted, atol=1e-4)


def test_a_bias_balances_a_skewed_router():
    assert rebias(np.zeros(4), np.array([4, 2, 2, 0]), 0.5).tolist() == [-0.5, 0, 0, 0.5]
    assert rebias(np.zeros(4), np.array([3, 3, 1, 1]), 0.5).tolist() == [-0.5, -0.5, 0.5, 0.5]
    router, rng, skew, bias = Router(2), np.random.default_rng(0), np.linspace(-1, 1, 16), np.zeros(16)
    most = []
    for _ in range(300):
        chosen, _ = router.choose(rng.normal(size=(512, 16)) + skew, bias)
        counts = np.bincount(chosen.reshape(-1), minlength=16)
        most.append(counts.max() / counts.mean() - 1)
        bias = rebias(bias, counts, 5e-3)
    assert most[0] > 1.5
    assert np.mean(most[-20:]) < 0.3


@pytest.mark.parametrize("fields", [{"top_k": 0}, {"top_k": 1, "groups": 2, "group_limit": 3}])
def test_invalid_router_settings_are_rejected(fields):
    with pytest.raises(ValueError, match="top_k and groups must be at least 1"):
        Router(**fields)


@pytest.mark.parametrize("router", [Router(9), Router(2, groups=3), Router(5, groups=4, group_limit=2)])
def test_router_incompatible_with_the_expert_count_is_rejected(router):
    with pytest.raises(ValueError, match="cannot route to 8 experts"):
        router.choose(LOGITS)


# --- placement ---

LOADS = [[90, 132, 40, 61, 104, 165, 39, 4, 73, 56, 183, 86], [20, 107, 104, 64, 19, 197, 187, 157, 172, 86, 16, 27]]
PLACED = {  # (slots, groups, nodes, GPUs) -> the expert of each slot
    (16, 4, 2, 8): [
        [5, 6, 5, 7, 8, 4, 3, 4, 10, 9, 10, 2, 0, 1, 11, 1],
        [7, 10, 6, 8, 6, 11, 8, 9, 2, 4, 5, 1, 5, 0, 3, 1],
    ],
    (16, 4, 3, 8): [
        [10, 6, 10, 7, 0, 2, 11, 4, 5, 9, 5, 4, 8, 3, 1, 1],
        [1, 10, 2, 4, 5, 11, 5, 0, 6, 7, 6, 3, 8, 8, 9, 7],
    ],
    (12, 4, 2, 4): [[5, 3, 7, 4, 8, 6, 10, 11, 2, 1, 0, 9], [6, 9, 11, 8, 7, 10, 5, 3, 4, 1, 2, 0]],
    (16, 4, 2, 16): [
        [3, 4, 5, 6, 7, 8, 5, 4, 9, 10, 11, 0, 1, 2, 10, 1],
        [6, 7, 8, 9, 10, 11, 6, 8, 3, 4, 5, 0, 1, 2, 5, 1],
    ],
    (24, 4, 2, 8): [
        [4, 6, 7, 4, 8, 3, 5, 5, 8, 5, 5, 3, 10, 0, 2, 10, 1, 11, 10, 1, 11, 9, 0, 1],
        [7, 8, 11, 7, 8, 10, 6, 6, 9, 6, 8, 9, 1, 5, 0, 1, 5, 4, 2, 5, 3, 2, 5, 3],
    ],
}


@pytest.mark.parametrize("numbers", PLACED, ids=str)
def test_placement_matches_eplb(numbers):
    assert balance(LOADS, *numbers)[0].tolist() == PLACED[numbers]


def test_slot_lists_and_replica_counts_match_eplb():
    _, log2phy, logcnt = balance(LOADS, 16, 4, 2, 8)
    assert logcnt.tolist() == [[1, 2, 1, 1, 2, 2, 1, 1, 1, 1, 2, 1], [1, 2, 1, 1, 1, 2, 2, 1, 2, 1, 1, 1]]
    slots = [[12], [15, 13], [11], [6], [7, 5], [0, 2], [1], [3], [4], [9], [8, 10], [14]]
    assert [[slot for slot in row if slot >= 0] for row in log2phy[0].tolist()] == slots
    slots = [[13], [15, 11], [8], [14], [9], [10, 12], [2, 4], [0], [6, 3], [7], [1], [5]]
    assert [[slot for slot in row if slot >= 0] for row in log2phy[1].tolist()] == slots


def random_loads(rng, layers, experts):
    """Return loads that are uniform, skewed with zeros, dominated by one expert, or all zero."""
    loads = [np.ones((layers, experts)), rng.lognormal(0, 2, (layers, experts)) * (rng.random((layers, experts)) < 0.8)]
    loads += [np.eye(layers, experts) + 1e-3, np.zeros((layers, experts))]
    return loads[rng.integers(len(loads))]


def random_placement(rng, **how):
    """Return (loads, slots, groups, nodes, GPUs, result of `balance`)."""
    nodes, size = int(rng.integers(1, 4)), int(rng.integers(1, 6))
    groups, gpus = nodes * int(rng.integers(1, 5)), nodes * int(rng.integers(1, 5))
    slots = gpus * (-(-groups * size // gpus) + int(rng.integers(0, 4)))
    loads = random_loads(rng, 3, groups * size)
    return loads, slots, groups, nodes, gpus, balance(loads, slots, groups, nodes, gpus, **how)


@pytest.mark.parametrize("apart", [False, True])
def test_every_expert_has_a_replica_and_every_slot_an_expert(apart):
    for seed in range(150):
        loads, slots, groups, nodes, gpus, (phy2log, log2phy, logcnt) = random_placement(
            np.random.default_rng(seed), apart=apart
        )
        experts = loads.shape[1]
        for layer, row in enumerate(phy2log):
            assert np.bincount(row, minlength=experts).tolist() == logcnt[layer].tolist()
            assert logcnt[layer].min() >= 1
            for expert, places in enumerate(log2phy[layer]):
                its = places[: logcnt[layer, expert]]
                assert (row[its] == expert).all()
                assert (places[len(its) :] == -1).all()
            of_groups = row.reshape(nodes, -1) // (experts // groups)  # a group is on one node
            assert sum(len({*node.tolist()}) for node in of_groups) == groups
            if apart and slots // gpus <= experts // nodes:
                assert all(len({*gpu.tolist()}) == slots // gpus for gpu in row.reshape(gpus, -1))


@pytest.mark.parametrize(
    ("numbers", "said"),
    [
        ((16, 5, 1, 8), "12 experts cannot be divided evenly into 5 groups"),
        ((16, 4, 2, 5), "5 GPUs cannot be divided evenly among 2 nodes"),
        ((15, 4, 2, 8), "15 slots cannot be divided evenly among 8 GPUs"),
        ((8, 4, 2, 8), r"at least the number of experts \(12\), got 8"),
        ((16, 0, 1, 8), "12 experts cannot be divided evenly into 0 groups"),
    ],
)
def test_indivisible_sizes_are_rejected(numbers, said):
    with pytest.raises(ValueError, match=said):
        balance(LOADS, *numbers)


@pytest.mark.parametrize("loads", [[1, 2], [[1, -1]], [[1, float("nan")]], [[1, float("inf")]]])
def test_invalid_loads_are_rejected(loads):
    with pytest.raises(ValueError, match="weight must be"):
        balance(loads, 2, 1, 1, 1)


def busiest(phy2log, load, gpus):
    """Return the busiest GPU's load over the mean, for each layer. Replicas of an expert split its load evenly."""
    layers, experts = load.shape
    count = np.stack([np.bincount(slots, minlength=experts) for slots in phy2log])
    sums = np.take_along_axis(load / count, phy2log, axis=1).reshape(layers, gpus, -1).sum(axis=2)
    return sums.max(axis=1) / sums.mean(axis=1)


@pytest.mark.parametrize(("drift", "most"), [(0.05, 1.05), (0.3, 1.10)])
def test_repair_rebalances_a_placement_with_few_changes(drift, most):
    rng = np.random.default_rng(0)
    load = rng.lognormal(0, 1, (6, 256))
    before = balance(load, 288, 1, 1, 32, apart=True)[0]
    load = load * rng.lognormal(0, drift, load.shape)
    after = repair(before, load, 32)
    assert busiest(after, load, 32).max() <= most
    assert (after != before).sum(axis=1).max() <= 0.05 * 288
    assert all(len({*gpu.tolist()}) == 9 for gpu in after.reshape(-1, 9))
    assert (repair(after, load, 32) == after).all() or drift == 0.3  # a balanced placement is left unchanged


def test_repairs_keep_experts_on_their_nodes():
    rng = np.random.default_rng(1)
    load = rng.lognormal(0, 1, (4, 64))
    before = balance(load, 80, 8, 4, 16, apart=True)[0]
    after = repair(before, load * rng.lognormal(0, 0.5, load.shape), 16, budget=0.5, nodes=4)
    assert (after != before).any()
    for old, new in zip(before.reshape(16, -1), after.reshape(16, -1), strict=True):
        assert {*old.tolist()} == {*new.tolist()}


# --- assigning tokens to replicas ---


def least_possible(tokens, phy2log, gpus):
    """Return the optimal peak load: the maximum, over GPU sets, of the tokens per GPU confined to the set."""
    gpu = np.arange(len(phy2log)) // (len(phy2log) // gpus)
    homes = [{*gpu[phy2log == expert].tolist()} for expert in range(len(tokens))]
    sets = itertools.chain.from_iterable(itertools.combinations(range(gpus), size) for size in range(1, gpus + 1))
    return max(
        -(-sum(int(n) for n, home in zip(tokens, homes, strict=True) if home <= {*each}) // len(each)) for each in sets
    )


def test_split_minimizes_the_load_of_the_busiest_gpu():
    for seed in range(150):
        rng = np.random.default_rng(seed)
        gpus, experts = int(rng.integers(1, 7)), int(rng.integers(1, 12))
        slots = gpus * (-(-experts // gpus) + int(rng.integers(0, 3)))
        phy2log = balance(rng.lognormal(0, 1, (1, experts)), slots, 1, 1, gpus, apart=bool(seed % 2))[0][0]
        counts = (rng.lognormal(0, 2, (3, experts)) * rng.choice([0, 1, 30])).astype(np.int64)  # of three ranks
        share = split(counts.sum(axis=0), phy2log, gpus)
        assert np.bincount(phy2log, share, experts).tolist() == counts.sum(axis=0).tolist()
        assert share.reshape(gpus, -1).sum(axis=1).max() == least_possible(counts.sum(axis=0), phy2log, gpus)
        got = np.zeros(slots, np.int64)
        for rank in range(3):
            chosen = rng.permutation(np.repeat(np.arange(experts), counts[rank]))[:, None]
            mine = to_slots(chosen, counts, rank, phy2log, gpus)
            assert (phy2log[mine] == chosen).all()
            got += np.bincount(mine.reshape(-1), minlength=slots)
        assert got.tolist() == share.tolist()


# --- migration ---


def migrations(seed, count):
    """Yield `count` random migrations as (before, after, experts, GPUs)."""
    rng = np.random.default_rng(seed)
    gpus, experts = int(rng.integers(1, 7)), int(rng.integers(1, 12))
    each = min(experts, -(-experts // gpus) + int(rng.integers(0, 3)))
    loads = rng.lognormal(0, 2, (count + 1, experts))
    for before, after in itertools.pairwise(balance(loads, each * gpus, 1, 1, gpus, apart=True)[0]):
        yield before, after, experts, gpus


@pytest.mark.parametrize("seeds", [range(10), pytest.param(range(10, 40), marks=pytest.mark.long)], ids=str)
def test_migration_rounds_equal_the_message_count_of_the_busiest_gpu(seeds):
    for before, after, experts, gpus in itertools.chain.from_iterable(migrations(seed, 25) for seed in seeds):
        schedule = transition(layout_of(before, experts, gpus), layout_of(after, experts, gpus)).schedule  # verified
        ends, copies = Counter(), False
        for step in schedule.steps:
            for row in step.rows():
                copies |= row.src == row.dst
                ends.update([("sends", row.src), ("receives", row.dst)] if row.src != row.dst else [])
        assert len(schedule.steps) == max([*ends.values(), int(copies)])


def test_weights_and_optimizer_state_migrate_together():
    for seed in range(20):
        ((before, after, experts, gpus),) = migrations(seed, 1)
        graph = migration(before, after, gpus, {"weights": ((2, 3), np.int64), "momentum": ((5,), np.int64)})
        number = np.arange(experts)[:, None] + 1
        inputs = {}
        for gpu, slots in enumerate(before.reshape(gpus, -1)):
            inputs["weights", gpu] = np.tile(number[slots, :, None], (1, 2, 3))
            inputs["momentum", gpu] = np.tile(-number[slots], (1, 5))
        play_graph(graph, programs_of(graph), [seed], inputs)
        moved = run_serially(graph, inputs)
        for gpu, slots in enumerate(after.reshape(gpus, -1)):
            assert np.array_equal(moved["new weights", gpu], np.tile(number[slots, :, None], (1, 2, 3)))
            assert np.array_equal(moved["new momentum", gpu], np.tile(-number[slots], (1, 5)))


def test_migration_rejects_two_replicas_on_one_gpu():
    with pytest.raises(ValueError, match=r"rank 1 holds rows 2\.\.2 twice.*apart=True"):
        migration([0, 1, 2, 2], [0, 1, 2, 0], 2, {})


# --- sums of rows ---


@pytest.mark.parametrize("dtype", ["float32", "float64", "float16", "bfloat16"])
def test_row_sums_are_bitwise_identical_across_implementations(dtype):
    rng, kind = np.random.default_rng(0), DTYPES[dtype]
    wide = np.float64 if dtype == "float64" else np.float32
    for count, width in ((0, 4), (7, 1), (300, 33)):
        parts = []
        for rows in (50, 9, 3):
            terms = rng.integers(0, 4, count)
            where, weight = rng.integers(0, rows, terms.sum()), rng.normal(size=terms.sum()).astype(np.float32)
            source = rng.normal(size=(rows, width)) * rng.integers(0, 2, (rows, width))  # with zeros of both signs
            parts.append((source.astype(kind), Sums(where, terms, weight)))
        for given in (parts, parts[:1]):
            found, again, wanted = (np.empty((count, width), kind) for _ in range(3))
            sum_rows(found, *given)
            summed(again, *given)
            for row in range(count):
                total = np.zeros(width, wide)
                for number, (source, (where, terms, weight)) in enumerate(given):
                    own = np.zeros(width, wide)
                    for term in range(terms[:row].sum(), terms[: row + 1].sum()):
                        own += source[where[term]].astype(wide) * wide(weight[term])
                    total += own.astype(kind) if number else own
                wanted[row] = total
            assert found.tobytes() == again.tobytes() == wanted.tobytes()


@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize(
    ("count", "width"), [(0, 4), (7, 1), (30, 33), (2000, 301)]
)  # the last case bypasses the caches
def test_spread_rows_writes_only_the_target_rows(monkeypatch, count, width, plain):
    if plain:
        monkeypatch.setattr("hpcdist.kernels.host_loops._module", lambda: None)
    rng, source, parts = np.random.default_rng(0), np.arange(count * width, dtype=np.float32).reshape(-1, width), []
    for terms in rng.integers(0, 4, (2, count)):
        where = rng.permutation(terms.sum() + 5)[5:]
        parts.append((np.full((len(where) + 5, width), -1, np.float32), Sums(where, terms, np.ones(len(where)))))
    spread_rows(source, *parts)
    for matrix, (where, terms, _) in parts:
        np.testing.assert_array_equal(matrix[where], source[np.repeat(np.arange(count), terms)])
        assert (np.delete(matrix, where, axis=0) == -1).all()
