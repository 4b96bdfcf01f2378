"""Every algorithm is verified for many sizes, and has the documented numbers of steps and bytes."""

import math
from collections import defaultdict
from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest
from support.matrix import WHOLE

from hpcdist import ScheduleError, algorithms, verify
from hpcdist.algorithms.binary_blocks import blocks
from hpcdist.algorithms.double_binary_trees import best_blocks, height
from hpcdist.schedule import cost
from hpcdist.schedule.algebra import owned_in_order

SIZES = range(1, 34)
FLAT = [name for name in algorithms.ALLREDUCE if name != "hierarchical"]
NBYTES = 1 << 20


def largest_power(size):
    return 2 ** int(math.log2(size))


def lg(size):
    """log2 of the largest power of two <= size."""
    return int(math.log2(size))


def topologies(size):
    """Unequal nodes, round-robin placement, a node of one rank, and one rank per node."""
    numbers = np.random.default_rng(size)
    yield [0] * size
    yield list(range(size))
    yield [rank % 3 for rank in range(size)]
    yield [rank // 4 for rank in range(size)]
    yield [0, *[1] * (size - 1)]
    yield numbers.integers(0, 4, size).tolist()


# --- proofs ---


@pytest.mark.sampled
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_an_all_reduce_is_verified(name, size):
    verify(algorithms.allreduce(name, size))


@pytest.mark.sampled
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("table", [algorithms.SCATTER_REDUCE, algorithms.ALL_GATHER], ids=["reduce", "gather"])
def test_the_phases_are_verified(table, size):
    for phase in table.values():
        verify(phase(size))


@pytest.mark.sampled
@pytest.mark.parametrize("size", SIZES)
def test_the_other_collectives_are_verified(size):
    verify(algorithms.pairwise(size))
    for root in {0, size // 2, size - 1}:
        verify(algorithms.reduce(size, root))
        verify(algorithms.bcast(size, root))
    for make in (algorithms.reduce_scatter, algorithms.allgather):
        for name in ("ring", "direct"):
            schedule = make(name, size)
            assert schedule.contract.owner.tolist() == list(range(size))
            verify(schedule)


@pytest.mark.sampled
@pytest.mark.parametrize("size", SIZES)
def test_hierarchical_is_verified_on_nodes_of_any_shape(size):
    for topology in topologies(size):
        verify(algorithms.hierarchical(size, topology))


@pytest.mark.sampled
@pytest.mark.parametrize("size", range(3, 9))
def test_slow_ranks_send_the_minimum(size):
    for slow in combinations(range(size), min(2, size - 2)):
        schedule = algorithms.sparing(size, slow, parts=2)
        verify(schedule)
        counts = cost.count(schedule)
        assert {counts.sent[rank] for rank in slow} == {counts.received[rank] for rank in slow} == {schedule.chunks}
    assert algorithms.allreduce("sparing:0", size).name == "sparing:0"


@pytest.mark.parametrize("inner", algorithms.SCATTER_REDUCE)
def test_the_last_rank_receives_without_contributing(inner):
    for size in (2, 3, 6, 9):
        schedule, plain = algorithms.allreduce(f"shadowed:{inner}", size), algorithms.allreduce(inner, size - 1)
        verify(schedule)
        counts, before = cost.count(schedule), cost.count(plain)
        assert (counts.sent[-1], counts.received[-1]) == (0, schedule.chunks)
        assert sum(counts.sent) == sum(before.sent) + schedule.chunks
        assert len(schedule.steps) == max(1, len(plain.steps))


@pytest.mark.parametrize("name", ["sparing", "sparing:", "sparing:x", "sparing:1+", "sparing:4", "sparing:0+1+2"])
def test_invalid_slow_ranks_are_refused(name):
    with pytest.raises(ValueError, match=r"needs a list of slow ranks|leave at least two other ranks"):
        algorithms.allreduce(name, 4)


@pytest.mark.sampled
@pytest.mark.paired
@pytest.mark.parametrize("outer", FLAT)
@pytest.mark.parametrize("inner", algorithms.SCATTER_REDUCE)
def test_hierarchical_is_verified_with_any_algorithms_inside_and_between_nodes(inner, outer):
    for size in (1, 2, 7, 13, 24):
        for topology in topologies(size):
            verify(algorithms.allreduce(f"hierarchical:{inner}+{outer}", size, topology))


@pytest.mark.sampled
@pytest.mark.paired
@pytest.mark.parametrize("name", ["halving_doubling", "binary_blocks", "circulant", "recursive_doubling", "tree"])
@pytest.mark.parametrize("size", [63, 96, 127, 257, 600, 1000, 2049, 4095])
def test_logarithmic_algorithms_are_verified_at_large_sizes(name, size):
    verify(algorithms.allreduce(name, size))


@pytest.mark.soak
@pytest.mark.parametrize("name", ["binary_blocks", "recursive_doubling"] if WHOLE else ["binary_blocks"])
def test_a_world_of_4096_is_verified(name):
    verify(algorithms.allreduce(name, 4096))


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["ring", "direct"])
@pytest.mark.parametrize("size", [64, 127, 600])
def test_linear_algorithms_are_verified_at_large_sizes(name, size):
    verify(algorithms.allreduce(name, size))


@pytest.mark.sampled
@pytest.mark.parametrize("size", [63, 64, 96, 127, 257, 600, 1023])
def test_double_binary_trees_are_verified_at_large_sizes(size):
    verify(algorithms.double_binary_trees(size))


@pytest.mark.sampled
@pytest.mark.parametrize("size", [*SIZES, 100])
@pytest.mark.parametrize("count", [1, 2, 5, 32])
def test_double_binary_trees_are_verified_in_any_number_of_blocks(size, count):
    verify(algorithms.double_binary_trees(size, count))


@pytest.mark.parametrize("topology", [[r // 8 for r in range(256)], [r % 37 for r in range(500)]])
def test_hierarchical_is_verified_at_large_sizes(topology):
    verify(algorithms.hierarchical(len(topology), topology))


# --- steps and bytes, as the docstrings state them ---


def steps(name, size):
    folds = 2 * (size != largest_power(size))
    return {
        "ring": 2 * (size - 1),
        "halving_doubling": 2 * lg(size) + folds,
        "recursive_doubling": lg(size) + folds,
        "direct": 2 if size > 1 else 0,
        "tree": 2 * math.ceil(math.log2(size)),
        "binary_blocks": 2 * steps_of_blocks([len(block) for block in blocks(size)]),
        "circulant": 2 * math.ceil(math.log2(size)),
        "double_binary_trees": 2 * (lg(size) + best_blocks(size) - 1) if size > 1 else 0,
    }[name]


def steps_of_blocks(lengths):
    """t(b) = max(log2(b), t(next smaller)) + 1, and log2(b) for the smallest."""
    first, *smaller = lengths
    return max(lg(first), steps_of_blocks(smaller)) + 1 if smaller else lg(first)


def sent(name, size):
    """Buffers sent by each rank, or the most that any rank sends where they differ."""
    power = largest_power(size)
    return {
        "ring": 2 * (size - 1) / size,
        "halving_doubling": 2 * (power - 1) / power + (size != power),
        "recursive_doubling": lg(size) + (size != power),
        "direct": 2 * (size - 1) / size,
        "tree": math.ceil(math.log2(size)),
        "binary_blocks": 2.0,
        "circulant": 2 * (size - 1) / size,
        "double_binary_trees": {1: 0.0, 2: 1.0, 3: 1.5}.get(size, 2.0),
    }[name]


@pytest.mark.sampled
@pytest.mark.parametrize("size", [*SIZES, 64, 96, 100])
@pytest.mark.parametrize("name", FLAT)
def test_steps_and_bytes_are_those_stated(name, size):
    schedule = algorithms.allreduce(name, size)
    counts = cost.count(schedule)
    buffers = counts.sent / schedule.chunks
    assert counts.steps == steps(name, size)
    assert buffers.max() == pytest.approx(sent(name, size)) or (
        name == "binary_blocks" and buffers.max() <= sent(name, size)
    )
    assert counts.sent.sum() == counts.received.sum()
    assert counts.sent_bytes(NBYTES, schedule.chunks) == pytest.approx(buffers * NBYTES)


@pytest.mark.parametrize("size", SIZES)
def test_ring_and_direct_are_bandwidth_optimal(size):
    """2 (size - 1) / size of the buffer per rank is the lower bound, and each rank adds (size - 1) / size of it."""
    for name in ("ring", "direct"):
        counts = cost.count(algorithms.allreduce(name, size))
        assert (counts.sent == 2 * (size - 1)).all()
        assert (counts.reduced == size - 1).all()
        assert (counts.messages == 2 * (size - 1)).all()


@pytest.mark.parametrize("size", [*SIZES, 96, 127, 600])
def test_circulant_is_bandwidth_optimal_in_the_fewest_steps(size):
    counts = cost.count(algorithms.circulant(size))
    assert counts.steps == 2 * math.ceil(math.log2(size))
    assert (counts.sent == 2 * (size - 1)).all()
    assert (counts.reduced == size - 1).all()
    assert counts.messages.max() <= 2 * counts.steps


def test_circulant_sends_half_of_the_remaining_chunks_and_splits_wrapping_ranges():
    steps = [list(step.rows()) for step in algorithms.SCATTER_REDUCE["circulant"](6).steps]
    assert [{(row.dst - row.src) % 6 for row in rows} for rows in steps] == [{3}, {2}, {1}]
    around = [row for row in steps[0] if row.src == 1]
    assert [str(row) for row in around] == ["1->4 c4..5+", "1->4 c0+"]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("count", [1, 3])
def test_double_binary_trees_send_what_they_state(size, count):
    counts = cost.count(algorithms.double_binary_trees(size, count))
    assert counts.steps == (2 * (height(size) + count - 1) if size > 1 else 0)
    assert counts.messages.sum() == counts.sent.sum() == 4 * count * (size - 1)  # each edge of two trees, up and down
    assert counts.messages.max() <= 4 * count
    assert counts.reduced.sum() == 2 * count * (size - 1)


@pytest.mark.parametrize("size", [*SIZES, 96, 127, 600])
def test_no_rank_is_an_inner_node_of_both_trees_or_has_three_children(size):
    schedule = algorithms.SCATTER_REDUCE["double_binary_trees"](size, 1)
    rows = [row for step in schedule.steps for row in step.rows()]
    inner = [{row.dst for row in rows if row.src_chunk == tree} for tree in (0, 1)]
    assert not inner[0] & inner[1]
    for tree in (0, 1):
        sources = [row.src for row in rows if row.src_chunk == tree]
        assert sorted([*sources, schedule.contract.owner[tree]]) == list(range(size))  # all but the root have a parent
        assert max(np.bincount([row.dst for row in rows if row.src_chunk == tree], minlength=1)) <= 2


@pytest.mark.parametrize("size", [2, 3, 6, 7, 8, 100, 1023])
def test_the_first_tree_is_in_order_so_that_its_sums_are_in_the_order_of_ranks(size):
    """Children on the left hold lower ranks only, those on the right higher ones."""
    held = {rank: {rank} for rank in range(size)}
    for step in algorithms.SCATTER_REDUCE["double_binary_trees"](size, 1).steps:
        for row in [row for row in step.rows() if row.src_chunk == 0]:
            lower, upper = sorted((held[row.src], held[row.dst]), key=min)
            assert max(lower) < min(upper)
            held[row.dst] = lower | upper


def test_all_inner_nodes_forward_in_every_steady_state_step():
    steps = algorithms.SCATTER_REDUCE["double_binary_trees"](7, 9).steps
    assert {len(step.rows()) for step in steps[1:-1]} == {12}  # each edge of both trees
    assert [len(step.rows()) for step in (steps[0], steps[-1])] == [8, 4]  # leaves only, roots only


@pytest.mark.parametrize("size", [2, 4, 8, 64])
def test_at_powers_of_two_halving_doubling_sends_the_least_in_the_fewest_steps(size):
    counts = cost.count(algorithms.halving_doubling(size))
    assert (counts.sent == 2 * (size - 1)).all()
    assert (counts.messages == 2 * lg(size)).all()
    assert (counts.reduced == size - 1).all()


@pytest.mark.parametrize("size", [3, 6, 12, 13, 31, 33, 96, 600])
def test_binary_blocks_sends_what_it_states_in_each_block(size):
    """No rank sits out: a block also sends its sums back to the next smaller block."""
    for phase, reduces in ((algorithms.SCATTER_REDUCE, True), (algorithms.ALL_GATHER, False)):
        schedule = phase["binary_blocks"](size)
        buffers = cost.count(schedule).sent / schedule.chunks
        all_blocks = blocks(size)
        for block in all_blocks:
            whole = block != (all_blocks[0] if reduces else all_blocks[-1])
            n = len(block)
            np.testing.assert_allclose(buffers[block.start : block.stop], 1.0 if whole else (n - 1) / n)


def test_binary_blocks_hands_sums_to_the_next_larger_block_only():
    """As in Gloo: a rank of the block of 16 sends to 64 / 16 = 4 ranks of the block of 64."""
    in_blocks = blocks(600)
    assert [len(block) for block in in_blocks] == [512, 64, 16, 8]
    large, small = in_blocks[1], in_blocks[2]
    rows = [row for step in algorithms.SCATTER_REDUCE["binary_blocks"](600).steps for row in step.rows()]
    handed = [row for row in rows if row.src in small and row.dst not in small]
    assert sorted(row.dst for row in handed) == list(large)
    assert np.bincount([row.src for row in handed])[small.start :].tolist() == [4] * 16


@pytest.mark.parametrize(("nodes", "each"), [(2, 4), (4, 3), (8, 8)])
def test_hierarchical_sends_little_between_nodes_and_the_least_in_all(nodes, each):
    size, topology = nodes * each, [rank // each for rank in range(nodes * each)]
    schedule = algorithms.hierarchical(size, topology)
    across = np.zeros(size)
    for step in schedule.steps:
        for row in step.rows():
            across[row.src] += row.count * (topology[row.src] != topology[row.dst]) / schedule.chunks
    counts = cost.count(schedule)
    assert counts.steps == 2 * (each - 1) + 2 * lg(nodes)
    np.testing.assert_allclose(across, 2 * (nodes - 1) / (nodes * each))
    np.testing.assert_allclose(counts.sent / schedule.chunks, 2 * (size - 1) / size)


@pytest.mark.parametrize("size", SIZES)
def test_pairwise_sends_each_part_once(size):
    counts = cost.count(algorithms.pairwise(size))
    assert counts.steps == size
    assert (counts.sent == size - 1).all()


def test_only_the_largest_messages_of_halving_go_to_the_nearest_rank():
    for number, step in enumerate(algorithms.SCATTER_REDUCE["halving_doubling"](16).steps):
        rows = step.rows()
        assert set(np.abs(rows.src - rows.dst).tolist()) == {1 << number}
        assert set(rows.count.tolist()) == {8 >> number}


# --- the promises that counting and lazy rows rest on ---


def all_schedules(size):
    for name in algorithms.ALLREDUCE:
        yield algorithms.allreduce(name, size, [rank % 3 for rank in range(size)])
    for table in (algorithms.SCATTER_REDUCE, algorithms.ALL_GATHER):
        yield from (phase(size) for phase in table.values())
    yield algorithms.pairwise(size)
    yield algorithms.reduce(size, size - 1)
    yield owned_in_order(algorithms.SCATTER_REDUCE["ring"](size))


@pytest.mark.parametrize("size", [1, 2, 3, 4, 7, 8, 12, 16, 33])
def test_schedules_declared_alike_have_equal_traffic_on_all_ranks(size):
    for schedule in all_schedules(size):
        if not schedule.alike:
            continue
        for step in schedule.steps:
            rows = step.rows()
            for rank, weight in ((rows.src, 1), (rows.src, rows.count), (rows.dst, rows.count * rows.reduce)):
                per_rank = np.bincount(rank, np.broadcast_to(weight, len(rows)), size)
                assert len(set(per_rank.tolist())) == 1, f"{schedule.name}: {step}"


@pytest.mark.parametrize("size", [1, 2, 3, 4, 7, 8, 12, 16, 33])
def test_steps_of_one_pattern_have_equal_traffic(size):
    for schedule in all_schedules(size):
        moves = defaultdict(set)
        for step in schedule.steps:
            if step.pattern is not None:
                moves[step.pattern].add(tuple(sorted((t.src, t.dst, t.count, t.reduce) for t in step.rows())))
        assert all(len(each) == 1 for each in moves.values()), schedule.name


def test_a_ring_has_two_patterns_and_pipelined_trees_have_few():
    assert len({step.pattern for step in algorithms.ring(50).steps}) == 2
    trees = algorithms.double_binary_trees(64, blocks=100).steps
    assert sum(step.pattern is None for step in trees) < 30 < 200 < len(trees)


@pytest.mark.sampled
@pytest.mark.parametrize("size", [1, 2, 3, 4, 7, 8, 12, 16, 33])
def test_the_rows_of_one_rank_match_the_full_step_in_content_and_order(size):
    for schedule in all_schedules(size):
        for step in schedule.steps:
            everything = list(step.rows())
            for rank in range(size):
                rows = list(step.rows_of(rank))
                for side in ("src", "dst"):
                    own = [row for row in everything if getattr(row, side) == rank]
                    assert [row for row in rows if getattr(row, side) == rank] == own, f"{schedule.name}: {step}"
                assert all(rank in (row.src, row.dst) for row in rows)


def test_the_rows_of_one_rank_of_a_large_ring_are_generated_alone():
    schedule = algorithms.ring(20_000)
    made = [len(step.make(5)) for step in schedule.steps[:3]]
    assert made == [2, 2, 2]


# --- the algebra ---


@pytest.mark.parametrize(
    ("collective", "name"),
    [(collective, name) for collective, names in algorithms.BY_COLLECTIVE.items() for name in names],
)
def test_schedules_of_the_other_collectives_verify_for_every_root(collective, name):
    for size in range(1, 10):
        for root in range(size):
            verify(algorithms.for_collective(collective, name, size, root))


@pytest.mark.parametrize("collective", ["gather", "scatter"])
def test_verifier_rejects_a_gather_or_scatter_for_another_root(collective):
    right, other = (algorithms.for_collective(collective, "direct", 4, root) for root in (1, 2))
    with pytest.raises(ScheduleError, match="ends with incorrect data"):
        verify(replace(right, steps=other.steps))
