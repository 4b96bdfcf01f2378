"""Schedules with several partners per step, and where "auto" takes them."""

import numpy as np
import pytest

from hpcdist import algorithms
from hpcdist.collectives.choose import radix
from hpcdist.collectives.choose.preview import resolve
from hpcdist.collectives.choose.table import Selection
from hpcdist.schedule import cost
from hpcdist.schedule.unbound import INBOXES, MAILBOXES
from hpcdist.schedule.verify import check_rank_views, verify


def trees_of(schedule):
    """Return each rank's sum of each chunk, as nested pairs of ranks in the order of the operands."""
    held = {(rank, chunk): rank for rank in range(schedule.size) for chunk in range(schedule.chunks)}
    for step in schedule.steps:
        for rank in range(schedule.size):
            terms = {}
            for row in step.rows_of(rank):
                for offset in range(row.count if row.dst == rank else 0):
                    sums = terms.setdefault(row.dst_chunk + offset, [])
                    term = held[row.src, row.src_chunk + offset]
                    sums.append((row, (sums.pop()[1], term) if row.paired else term))
            for chunk, sums in terms.items():
                total = held[rank, chunk]
                for row, term in sums:
                    total = term if not row.reduce else (term, total) if row.src < rank else (total, term)
                held["next", rank, chunk] = total
        held |= {key[1:]: held.pop(key) for key in list(held) if len(key) == 3}
    return held


@pytest.mark.parametrize("name", ["recursive_multiplying:2", radix.WHOLE_ARRAYS])
def test_recursive_multiplying_adds_in_the_tree_of_recursive_doubling(name):
    for size in [*range(1, 70), 127, 129, 600]:
        assert trees_of(algorithms.allreduce(name, size)) == trees_of(algorithms.recursive_doubling(size)), size


@pytest.mark.parametrize("family", ["shared:", "hierarchical:ring+", "by_rack:"])
def test_that_tree_survives_inside_other_algorithms(family):
    nodes = [rank // 2 for rank in range(26)]
    one, other = (algorithms.allreduce(family + name, 26, nodes) for name in (radix.DOUBLING, radix.WHOLE_ARRAYS))
    assert trees_of(one) == trees_of(other)


@pytest.mark.parametrize("name", [*radix.CANDIDATES, "circulant:3"])
def test_a_rank_has_fewer_partners_than_the_radix(name):
    for size in range(1, 41):
        schedule = algorithms.allreduce(name, size)
        verify(schedule)
        check_rank_views(schedule, range(len(schedule.steps)))
        for rows in (step.rows() for step in schedule.steps):
            if name == radix.QUARTERING and not rows.reduce.any():  # the all-gather reverses the messages
                rows = rows.mirrored()
            senders = np.bincount(np.unique(rows.dst * size + rows.src) // size)
            assert senders.max() < int(name[-1])


@pytest.mark.parametrize("size", [*range(2, 41), 63, 100, 128, 129, 600])
def test_quartering_scatters_along_the_pattern_of_the_check(size):
    check, quartering = (algorithms.allreduce(name, size) for name in (radix.WHOLE_ARRAYS, radix.QUARTERING))
    assert len(quartering.steps) == 2 * len(check.steps)
    for one, other in zip(check.steps, quartering.steps, strict=False):
        assert sorted((row.src, row.dst) for row in one.rows()) == sorted((row.src, row.dst) for row in other.rows())
        assert np.bincount(other.rows().src).max() <= MAILBOXES - INBOXES
    assert cost.count(quartering).sent.sum() == 2 * (size - 1) * size


def test_the_phases_take_the_radix():
    assert len(algorithms.reduce_scatter("circulant:8", 60).steps) == 2
    assert len(algorithms.allgather("halving_doubling:4", 16).steps) == 2


@pytest.mark.parametrize("name", ["recursive_multiplying:3", "halving_doubling:8", "circulant:9", "circulant:1"])
def test_other_radices_are_refused(name):
    with pytest.raises(ValueError, match="the radix of"):
        algorithms.check(name)


@pytest.mark.parametrize("nics", [0, 1])
@pytest.mark.parametrize("size", [3, 6, 8, 13, 100])
def test_auto_takes_several_partners_only_for_small_and_medium_arrays(size, nics):
    def chosen(nbytes, table=None):
        return resolve(table, size, range(size), "float32", nbytes, nics=nics, link_rate=5e9 / 8).algorithm

    assert chosen(1024) == radix.WHOLE_ARRAYS
    assert chosen(48 << 10) in radix.CANDIDATES
    assert chosen(radix.MEDIUM + 4) not in radix.CANDIDATES
    with_model = Selection((), cost.Model(gap=1e-7))
    assert {chosen(1024, with_model), chosen(48 << 10, with_model)} <= {*radix.CANDIDATES}


@pytest.mark.parametrize(("nodes", "between"), [(3, radix.WHOLE_ARRAYS), (4, radix.DOUBLING), (5, radix.WHOLE_ARRAYS)])
def test_four_nodes_of_several_ranks_send_a_small_array_only_twice(nodes, between):
    topology = [rank // 6 for rank in range(6 * nodes)]
    assert resolve(None, len(topology), topology, "float32", 1024, bounced=True).algorithm == f"shared:{between}"


@pytest.mark.parametrize("name", ["halving_doubling", "circulant"])
def test_an_algorithm_with_a_radix_can_be_registered(monkeypatch, name):
    monkeypatch.setattr(algorithms.custom, "_registered", {})
    algorithms.register("mine", getattr(algorithms, name))
    assert len(algorithms.allreduce("mine", 4, [0, 1, 2, 3]).steps) == 4


def test_paired_rows_have_the_six_columns_of_all_rows():
    assert len(algorithms.allreduce("recursive_multiplying", 4).steps[0].rows().columns) == 6
