"""Which two ranks send each other messages."""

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
def test_one_pair_is_inside_a_node_and_one_between_nodes_where_there_are_such(topology, pairs):
    assert [pingpong.pair_of(name) for name in pingpong.names(topology)] == pairs


def test_a_lone_rank_has_nobody_to_talk_to():
    with pytest.raises(AgreedError, match="needs at least 2 ranks, got 1; launch with"):
        pingpong.names((0,))
