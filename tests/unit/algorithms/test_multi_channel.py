"""Multi-channel rings and trees, the pipelined hierarchical all-reduce and NVLink SHARP."""

import numpy as np
import pytest

from hpcdist import algorithms
from hpcdist.algorithms import multi_channel
from hpcdist.algorithms.in_network import nvls
from hpcdist.algorithms.multi_channel import Channels
from hpcdist.schedule.verify import verify

TOPOLOGIES = [[0], [0, 0, 0], [0, 1, 2], [0, 0, 0, 0, 1, 1, 1, 1], [5, 2, 5, 9, 2, 5, 9], [0, 0, 0, 1, 2, 2, 3, 3, 4]]
NAMES = ["multi_ring", "multi_ring:1", "multi_ring:5", "multi_tree:1+1", "multi_tree:3+4", "pipelined:1", "pipelined:4"]


@pytest.mark.parametrize("topology", TOPOLOGIES, ids=str)
def test_schedules_verify_and_give_each_rank_its_own_transfers(topology):
    size = len(topology)
    phases = (
        multi_channel.scatter_reduce,
        multi_channel.all_gather,
        multi_channel.chain_reduce,
        multi_channel.chain_bcast,
    )
    schedules = [algorithms.allreduce(name, size, topology) for name in NAMES]
    schedules += [build(Channels(size, topology, 2)) for build in (*phases, nvls)]
    for schedule in schedules:
        verify(schedule)
        for step in schedule.steps[:4]:
            for rank in range(size):
                own = [row for row in step.rows() if rank in (row.src, row.dst)]
                assert sorted(map(str, step.rows_of(rank))) == sorted(map(str, own)), schedule.name


def test_rings_leave_a_node_through_every_rank_and_stay_on_their_rail():
    rows = algorithms.allreduce("multi_ring", 32, [rank // 8 for rank in range(32)]).steps[0].rows()
    between = rows.select(rows.src // 8 != rows.dst // 8)
    assert sorted(between.src) == sorted(between.dst) == [*range(32)]
    assert np.array_equal(between.src % 8, between.dst % 8)


def test_trees_load_all_ranks_of_a_node_equally():
    schedule = algorithms.allreduce("multi_tree", 32, [rank // 4 for rank in range(32)])
    sent = np.zeros(32)
    for rows in (step.rows() for step in schedule.steps):
        sent += np.bincount(rows.src, rows.count * (rows.src // 4 != rows.dst // 4), 32)
    assert (sent.reshape(8, 4) == sent[::4, np.newaxis]).all()
    assert sent.max() / schedule.chunks == 2 / 4
