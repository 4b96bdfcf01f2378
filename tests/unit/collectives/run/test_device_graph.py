"""Device graphs order all conflicting accesses, on any rank, and cannot deadlock. This needs no GPU."""

from graphlib import CycleError

import pytest
from support.device_graphs import check_no_deadlock, drawn_graphs, graphs_of, races

from hpcdist import algorithms
from hpcdist.collectives.run.gpu import graph
from hpcdist.collectives.run.gpu.graph import FIRST_IMPORT, NodeKind
from hpcdist.schedule.program import OpKind


def kinds(one, kind):
    return [node for node in one.nodes if node.kind is kind]


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(first, marks=pytest.mark.soak) for first in range(150, 6000, 150))]
)
def test_generated_graphs_have_no_race_and_no_deadlock(first):
    for seed in range(first, first + 150):
        graphs = drawn_graphs(seed)
        check_no_deadlock(graphs)
        assert not races(graphs), seed


@pytest.mark.parametrize("name", ["ring", "halving_doubling", "binary_blocks"])
def test_on_the_peer_path_only_the_all_gather_copies(name):
    def count_copies(reads):
        graphs = graphs_of(algorithms.allreduce(name, 8), [0] * 8, "peer", "peer", segment=48, reads=reads)
        return {(len(kinds(one, NodeKind.COPY)), len(kinds(one, NodeKind.LAUNCH))) for one in graphs}

    steps = 7 if name == "ring" else 3
    assert count_copies(reads=True) == {(steps, steps)}
    assert count_copies(reads=False) == {(2 * steps, steps)}


def test_a_sum_that_waits_for_a_send_reads_a_copy(monkeypatch):
    def doubling():
        return graphs_of(algorithms.recursive_doubling(2), [0, 0], "peer", "peer", segment=48)

    (launch,) = kinds(doubling()[0], NodeKind.LAUNCH)
    assert all(place.region < FIRST_IMPORT for place in launch.places)

    def every_sum(program):
        order = [operation.kind for operation in program.operations]
        return {order.index(OpKind.RECV): order.index(OpKind.REDUCE)}

    monkeypatch.setattr(graph, "fused_sums", every_sum)
    with pytest.raises(CycleError):
        check_no_deadlock(doubling())


def test_an_acknowledgement_before_its_sum_is_found():
    graphs = graphs_of(algorithms.reduce(2, 0), [0, 0], "peer", "peer", segment=48)
    assert not races(graphs)
    (launch,) = kinds(graphs[0], NodeKind.LAUNCH)
    (acknowledgement,) = kinds(graphs[0], NodeKind.SEND)
    launch.on_done.remove(acknowledgement)
    launch.on_start.append(acknowledgement)
    assert races(graphs)


def test_a_missing_wait_between_streams_is_found():
    graphs = graphs_of(algorithms.ring(3), [0] * 3, "staged", "staged")
    assert not races(graphs)
    next(node for node in graphs[0].nodes if node.follows).follows.clear()
    assert races(graphs)
