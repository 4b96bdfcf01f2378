"""The choice of rank pairs for the ping-pong benchmark."""

import pytest

from hpcdist.errors import AgreedError
from hpcdist.sweep import pingpong


@pytest.mark.parametrize(
    ("topology", "pairs"),
    [
        ((0, 0, 0), [(0, 1)]),
        ((0, 1, 2), [(0, 1)]),
        ((0, 0, 1, 1), [(0, 1), (0, 2)]),
        ((0, 1, 0, 1), [(0, 2), (0, 1)]),
        ((0, 1, 1), [(1, 2), (0, 1)]),
    ],
)
def test_one_intra_node_and_one_inter_node_pair_are_chosen_if_they_exist(topology, pairs):
    assert [pingpong.pair_of(name) for name in pingpong.names(topology)] == pairs


def test_a_single_rank_has_no_pair():
    with pytest.raises(AgreedError, match="needs at least 2 ranks, got 1; launch with"):
        pingpong.names((0,))
