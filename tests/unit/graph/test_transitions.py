"""Layouts and the transitions between them."""

import random
from collections import Counter

import numpy as np
import pytest
from support.graph_cases import play_graph, programs_of, random_layout
from support.matrix import WHOLE

from hpcdist import algorithms
from hpcdist.errors import GraphError
from hpcdist.graph.graph import Form, Graph
from hpcdist.graph.transition import rounds_of, transition
from hpcdist.schedule.layout import Layout, Piece


def most_messages(schedule):
    """Return the largest number of messages that any rank sends or receives."""
    ends = Counter()
    for step in schedule.steps:
        for row in step.rows():
            if row.src != row.dst:
                ends["sends", row.src] += 1
                ends["receives", row.dst] += 1
    return max(ends.values(), default=0)


def check_random_pairs(seeds):
    named = 0
    for seed in seeds:
        rng = random.Random(seed)
        length = rng.choice([0, 1, 2, 5, 17, 40, 100])
        before, after = random_layout(rng, length, 16), random_layout(rng, length, 16, partial=False)
        way = transition(before, after)
        if way.whole:
            named += 1
        else:
            copies = any(row.src == row.dst for step in way.schedule.steps for row in step.rows())
            assert len(way.schedule.steps) == max(copies, most_messages(way.schedule)), (before, after)
        graph = Graph(f"{before} to {after}")
        graph.keep(graph.move(graph.input("x", Form(before, (2,), np.int64)), after))
        play_graph(graph, programs_of(graph), [seed])
    assert 0 < named < len(seeds)


def test_random_transitions_use_the_minimum_number_of_rounds():
    check_random_pairs(range(30))


@pytest.mark.soak
@pytest.mark.limit(600)
def test_many_random_transitions():
    check_random_pairs([*range(30, 80), *range(1000, 3000 if WHOLE else 1300)])


RANKS = range(5)
UNEVEN = Layout.sharded(20, RANKS, [0, 1, 1, 7, 9])


@pytest.mark.parametrize(
    ("before", "after", "algorithm", "wanted"),
    [
        (Layout.summands(20, RANKS), Layout.replicated(20, RANKS), "ring", algorithms.ring(5)),
        (Layout.summands(20, RANKS), Layout.replicated(20, RANKS), "tree", algorithms.tree(5)),
        (Layout.summands(20, RANKS), Layout.sharded(20, RANKS), "direct", algorithms.reduce_scatter("direct", 5)),
        (
            Layout.sharded(20, RANKS, [0, 1, 1, 7, 9]),
            Layout.replicated(20, RANKS),
            "ring",
            algorithms.allgather("ring", 5),
        ),
    ],
)
def test_standard_collectives_use_the_named_algorithm(before, after, algorithm, wanted):
    made = transition(before, after, algorithm).schedule
    assert [str(step) for step in made.steps] == [str(step) for step in wanted.steps]


@pytest.mark.parametrize("size", [2, 3, 4, 7])
def test_all_to_all_becomes_a_pairwise_exchange(size):
    blocks = tuple(Piece(dst, src * size + dst, src * size + dst + 1) for dst in range(size) for src in range(size))
    made = transition(Layout.sharded(size * size, range(size)), Layout(size * size, blocks)).schedule
    wanted = algorithms.pairwise(size)

    def pairs(schedule):
        return [{(row.src, row.dst) for row in step.rows() if row.src != row.dst} for step in schedule.steps]

    assert pairs(made) == [each for each in pairs(wanted) if each]


def test_broadcast_scatters_instead_of_sending_full_copies():
    way = transition(Layout.replicated(800, [3]), Layout.replicated(800, range(8)))
    sent = Counter()
    for step in way.schedule.steps:
        for row in step.rows():
            sent[row.src] += way.cuts[row.src_chunk + row.count] - way.cuts[row.src_chunk]
    assert max(sent.values()) <= 2 * 800


def test_each_replica_sends_a_share_of_the_data():
    way = transition(Layout.replicated(12, [0, 1, 2]), Layout.sharded(12, [3, 4, 5]))
    assert len(way.schedule.steps) == 1
    assert {row.src for row in way.schedule.steps[0].rows()} == {0, 1, 2}


def test_round_count_equals_the_message_count_of_the_busiest_rank():
    rng = random.Random(5)
    for _ in range(300):
        messages = [(rng.randrange(9), rng.randrange(6)) for _ in range(rng.randint(0, 60))]
        rounds = rounds_of(messages)
        most = max([*Counter(src for src, _ in messages).values(), *Counter(dst for _, dst in messages).values(), 0])
        assert len({*rounds}) == most
        for end in (0, 1):
            assert len({(message[end], its) for message, its in zip(messages, rounds, strict=True)}) == len(messages)


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        (Layout.sharded(4, [0]), Layout.sharded(5, [0]), "same number of rows, got 4 and 5"),
        (Layout.sharded(4, [0]), Layout.summands(4, [0, 1]), "target layout must not be a partial sum"),
        (Layout(9, (Piece(0, 0, 3), Piece(1, 5, 9))), Layout.replicated(9, [2]), "no rank holds row 3, which rank 2"),
    ],
)
def test_impossible_transition_is_rejected(before, after, said):
    with pytest.raises(ValueError, match=said):
        transition(before, after)
    graph = Graph()
    buffer = graph.input("x", Form(before))
    with pytest.raises(GraphError, match=f"x>0: .*{said}"):
        graph.move(buffer, after)


def test_layout_is_validated_on_construction():
    for pieces in ([Piece(0, 2, 5)], [Piece(0, 3, 2)], [Piece(-1, 0, 1)]):
        with pytest.raises(ValueError, match="must lie within the 4 rows"):
            Layout(4, tuple(pieces))
    with pytest.raises(ValueError, match=r"rank 1 holds rows 1\.\.2 twice"):
        Layout(4, (Piece(1, 0, 3), Piece(0, 0, 4), Piece(1, 1, 4)))
    with pytest.raises(ValueError, match="partial layout must cover all 4 rows"):
        Layout(4, (Piece(0, 0, 4), Piece(1, 0, 3)), partial=True)
    for offsets in ([0, 5], [1, 2], [0, 3, 2], [0]):
        with pytest.raises(ValueError, match="need one offset each"):
            Layout.sharded(4, [0, 1], offsets)


def test_layout_string_representation():
    assert str(Layout.replicated(4, [0, 1, 2, 5])) == "replicated[4] on 0..2,5"
    assert str(Layout.summands(4, [1, 3])) == "partial[4] on 1,3"
    assert str(Layout.sharded(4, [0, 1])) == "sharded[4] on 0..1"
    assert str(Layout.sharded(4, [1, 0])) == "[4] as 1:0..2 0:2..4"
