"""Building schedules: their printed form, invalid arguments, and the composition of phases."""

import pytest

from hpcdist import algorithms, verify
from hpcdist.schedule.algebra import mirror, owned_in_order, place, relabel, then

# --- what is seen ---


def test_the_text_of_a_ring_is_one_line_per_step():
    assert str(algorithms.ring(3)) == "\n".join(
        [
            "ring: 3 ranks, 3 chunks, 4 steps",
            "0: 0->1 c0+  1->2 c1+  2->0 c2+",
            "1: 0->1 c2+  1->2 c0+  2->0 c1+",
            "2: 0->1 c1  1->2 c2  2->0 c0",
            "3: 0->1 c0  1->2 c1  2->0 c2",
        ]
    )


def test_chunk_ranges_and_differing_destinations_are_printed():
    assert str(algorithms.halving_doubling(4).steps[0]) == "0->1 c2..3+  1->0 c0..1+  2->3 c2..3+  3->2 c0..1+"
    assert str(algorithms.pairwise(2).steps[1]) == "0->1 c3=>c0  1->0 c2=>c1"


# --- bad arguments ---


def test_an_unknown_name_is_refused_with_the_valid_names():
    with pytest.raises(
        ValueError, match=r"no all-reduce algorithm called 'rong'; choose from auto, ring, (?!.*one_shot).*shared.*mpi"
    ):
        algorithms.allreduce("rong", 4)
    with pytest.raises(ValueError, match=r"'recursive_doubling'; choose from ring"):
        algorithms.allreduce("hierarchical:recursive_doubling+ring", 4)


def test_a_parameter_for_a_flat_algorithm_is_an_error():
    with pytest.raises(ValueError, match="'ring:tree'"):
        algorithms.allreduce("ring:tree", 4)


def test_the_number_of_blocks_can_be_part_of_the_name():
    schedule = algorithms.allreduce("double_binary_trees:16", 6)
    assert (schedule.name, schedule.chunks) == ("double_binary_trees:16", 32)


@pytest.mark.parametrize("blocks", ["0", "-1", "x", "1.5", "\u00b2", "5000", "10000000000"])
def test_an_invalid_number_of_blocks_is_refused(blocks):
    with pytest.raises(ValueError, match=r"blocks must be an integer|1 to 4096 blocks, not"):
        algorithms.allreduce(f"double_binary_trees:{blocks}", 4)


def test_a_world_without_ranks_is_refused():
    with pytest.raises(ValueError, match="at least 1 rank, not 0"):
        algorithms.allreduce("ring", 0)


def test_a_topology_of_another_size_is_refused():
    with pytest.raises(ValueError, match="nodes of 2 ranks, but there are 3"):
        algorithms.hierarchical(3, [0, 1])


@pytest.mark.parametrize("name", ["ring", "halving_doubling", "binary_blocks"])
@pytest.mark.parametrize("phase", [algorithms.reduce_scatter, algorithms.allgather])
def test_both_phases_exist_on_any_number_of_ranks(name, phase):
    for size in (*range(1, 34), 100):
        schedule = phase(name, size)
        verify(schedule)
        assert schedule.contract.owner.tolist() == [*range(size)]
        assert name == "ring" or len(schedule.steps) <= size.bit_length() + 2


# --- the algebra ---


def test_phases_of_different_shape_cannot_follow_one_another():
    reduce, gather = algorithms.SCATTER_REDUCE, algorithms.ALL_GATHER
    with pytest.raises(ValueError, match=r"4 ranks but .* has 5"):
        then(reduce["ring"](4), gather["ring"](5))
    with pytest.raises(ValueError, match=r"4 chunks but .* has 1"):
        then(reduce["ring"](4), gather["tree"](4))
    with pytest.raises(ValueError, match="must assign each chunk to the same owner"):
        then(reduce["ring"](4), gather["direct"](4))
    with pytest.raises(ValueError, match="cannot concatenate allgather and allgather"):
        then(gather["ring"](4), gather["ring"](4))


def test_phases_with_the_same_owners_can_be_exchanged():
    verify(then(algorithms.SCATTER_REDUCE["direct"](8), owned_in_order(algorithms.ALL_GATHER["ring"](8))))


def test_only_a_scatter_reduce_can_be_mirrored_into_an_all_gather():
    verify(mirror(algorithms.SCATTER_REDUCE["binary_blocks"](13)))
    with pytest.raises(ValueError, match="only a reduce_scatter can be mirrored"):
        mirror(algorithms.ring(4))


def test_a_relabelled_schedule_is_verified_and_needs_distinct_ranks():
    verify(relabel(algorithms.ring(4), [2, 0, 3, 1], 4))
    with pytest.raises(ValueError, match="4 different ranks below 5"):
        relabel(algorithms.ring(4), [0, 1, 2, 2], 5)
    with pytest.raises(ValueError, match="4 different ranks below 3"):
        relabel(algorithms.ring(4), [0, 1, 2, 3], 3)


def test_a_schedule_on_a_finer_buffer_is_verified_and_needs_a_cut_for_each_chunk():
    verify(place(algorithms.binary_blocks(12), [0, 1, 3, 4, 6, 7, 9, 10, 12], 12))
    with pytest.raises(ValueError, match="has 4 chunks, so it needs 5 cuts"):
        place(algorithms.ring(4), [0, 1, 2], 2)
