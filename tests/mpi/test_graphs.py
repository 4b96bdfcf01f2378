"""Graphs over MPI, on any number of ranks."""

import random

import numpy as np
import pytest
from support.graph_cases import check, inputs_of, mix, random_graph, random_layout
from support.serial_graphs import run_serially

import hpcdist
from hpcdist import Form, Graph, Layout
from hpcdist.errors import AgreedError, ArgumentError, GraphError
from hpcdist.schedule.layout import Piece
from hpcdist.transport import TransferError
from hpcdist.transport.keyed import KeyedReceive, MessageKey
from hpcdist.transport.mpi import transport_of

pytestmark = pytest.mark.mpi


def fill(plan, inputs):
    for key in plan.arrays.keys() & inputs.keys():
        plan.arrays[key][...] = inputs[key]


@pytest.mark.extra_ranks(1, 2, 5, 8)
def test_random_graphs_match_serial_execution(comm):
    for seed in range(8):
        graph = random_graph(seed, nodes=25, devices=2 * comm.size)
        placement = random.Random(seed).choices(range(comm.size), k=2 * comm.size)
        inputs = inputs_of(graph)
        wanted = run_serially(graph, inputs)
        plan = hpcdist.plan_graph(comm, graph, placement)
        for number in range(3):
            fill(plan, inputs)
            if number == 1:
                plan.start()
                while not plan.test():
                    pass
            else:
                plan()
            check(plan.arrays, wanted)
        plan.close()


@pytest.mark.extra_ranks(1, 2, 5, 8)
def test_reshard_converts_between_random_layouts(comm):
    for seed in range(12):
        rng = random.Random(seed)
        length = rng.choice([0, 3, 50])
        before, after = random_layout(rng, length, comm.size), random_layout(rng, length, comm.size, partial=False)
        graph = Graph()
        moved = graph.move(graph.input("x", Form(before, (3,), np.float64)), after)
        inputs = inputs_of(graph)
        wanted = run_serially(graph, inputs)
        mine = inputs.get(("x", comm.rank), np.empty((0, 3)))
        found = hpcdist.reshard(comm, mine, before, after)
        np.testing.assert_array_equal(found, wanted.get((moved.name, comm.rank), np.empty((0, 3))))


def test_caller_arrays_are_used_without_copying(comm):
    graph = Graph()
    form = Form(Layout.summands(70_000, range(comm.size)), (), np.float32)
    graph.keep(graph.move(graph.input("x", form), Layout.replicated(70_000, range(comm.size)), name="total"))
    x, total = np.full(70_000, comm.rank + 1.0, np.float32), np.empty(70_000, np.float32)
    plan = hpcdist.plan_graph(comm, graph, arrays={("x", comm.rank): x, ("total", comm.rank): total})
    for factor in (1, 3):
        x[:] = factor * (comm.rank + 1)
        plan()
        assert (total == factor * comm.size * (comm.size + 1) / 2).all()
    plan.close()


def test_reshard_names_an_argument_that_is_no_array(comm):
    layout = Layout.sharded(comm.size, range(comm.size))
    with pytest.raises(AgreedError, match="array must be an array, got list"):
        hpcdist.reshard(comm, [1.0], layout, layout)


def test_planning_error_on_one_rank_raises_on_all(comm):
    def built(rows):
        graph = Graph("built")
        x = graph.input("x", Form(Layout.sharded(rows, range(comm.size))))
        graph.keep(*graph.compute("f", mix, [x], x.form))
        return graph

    if comm.size > 1:
        with pytest.raises(ArgumentError, match=r"different graphs\. rank 0: input x: float32 sharded\[8\]"):
            hpcdist.plan_graph(comm, built(8 + (comm.rank > 0)))
        with pytest.raises(AgreedError, match=r"rank 1: GraphError: built needs .* on rank 1, which may use 1 B"):
            hpcdist.plan_graph(comm, built(64 * comm.size), most_nbytes=1 if comm.rank == 1 else 1e9)
        given = {("x", comm.rank): np.zeros(8 + (comm.rank == 0), np.float32)}
        with pytest.raises(
            AgreedError, match=r"rank 0: GraphError: x on device 0 must be a C-contiguous float32\[8\] array"
        ):
            hpcdist.plan_graph(comm, built(8 * comm.size), arrays=given)
    with pytest.raises(AgreedError, match=f"built needs rank {comm.size}, but the communicator has {comm.size} ranks"):
        hpcdist.plan_graph(comm, built(8), range(1, comm.size + 1))
    plan = hpcdist.plan_graph(comm, built(8))
    events = plan.record()
    assert [(event.rank, event.name) for event in events] == [(rank, "f") for rank in range(comm.size)]
    plan.close()


def swapped(comm, dtype=np.float64):
    """Return a graph that reverses the order of the ranks' values."""
    ranks, graph = range(comm.size), Graph("swapped")
    x = graph.input("x", Form(Layout.sharded(comm.size, ranks), (), dtype))
    graph.keep(graph.move(x, Layout.sharded(comm.size, ranks[::-1]), name="y"))
    return graph


def test_close_is_idempotent_and_rejected_while_running(comm):
    plan = hpcdist.plan_graph(comm, swapped(comm))
    if comm.size > 1:
        if comm.rank:
            plan.start()
        with pytest.raises(AgreedError, match="swapped is still running and cannot be closed"):
            plan.close()
        if not comm.rank:
            plan.start()
        plan.wait()
    plan.close()
    plan.close()  # a no-op, so the next two plans get distinct tags
    plans = [hpcdist.plan_graph(comm, swapped(comm)) for _ in range(2)]
    for number, each in enumerate(plans):
        each.arrays["x", comm.rank][:] = 10 * number + comm.rank
    for each in plans[:: 1 if comm.rank % 2 else -1]:
        each.start()
    while [each.test() for each in plans] != [True, True]:
        pass
    for number, each in enumerate(plans):
        assert each.arrays["y", comm.rank][0] == 10 * number + comm.size - 1 - comm.rank
        each.close()


def test_failed_plan_does_not_affect_later_plans(comm):
    graph = swapped(comm)

    def fails(y):
        raise ArithmeticError("as it was told")

    graph.compute("fails", fails, [graph.buffers["y"]])
    plan = hpcdist.plan_graph(comm, graph)
    with pytest.raises(ArithmeticError):
        plan()
    plan.close()
    for number in range(3):
        plan = hpcdist.plan_graph(comm, swapped(comm))
        plan.arrays["x", comm.rank][:] = number
        plan()
        assert plan.arrays["y", comm.rank][0] == number
        plan.close()


def test_invalid_row_count_raises_without_hanging(comm):
    ranks = range(comm.size)
    graph, held = Graph("counted"), Layout.sharded(3 * comm.size, ranks)
    x, counts = graph.input("x", Form(held, (4,))), graph.input("n", Form(held, (), np.int64))
    graph.keep(graph.move(x, Layout.sharded(3 * comm.size, ranks[::-1]), name="y", counts=counts))
    plan = hpcdist.plan_graph(comm, graph)
    plan.arrays["n", comm.rank][:] = [5, 2, -1] if comm.rank == 0 else 2
    if comm.rank in (0, comm.size - 1):  # the sender and the receiver of the invalid rows
        with pytest.raises(GraphError, match=r"row \d has (5|-1) entries; the count must be between 0 and 4"):
            plan()
    else:
        plan()
    plan.close()


def test_reshard_works_in_place(comm):
    count, ranks = 100_000, range(comm.size)
    array = np.full(count, comm.rank + 1.0)
    layouts = [Layout.sharded(count * comm.size, order) for order in (ranks, ranks[::-1])]
    assert hpcdist.reshard(comm, array, *layouts, out=array) is array
    assert (array == comm.size - comm.rank).all()
    assert (hpcdist.reshard(comm, array, layouts[0], layouts[0]) == array).all()


def test_invalid_reshard_arguments_are_rejected_on_all_ranks(comm):
    held, last = Layout.sharded(2 * comm.size, range(comm.size)), comm.rank == comm.size - 1
    there = Layout.sharded(2 * comm.size, range(comm.size)[::-1])

    def refused(why, array, before=held, after=there, out=None):
        with pytest.raises(AgreedError, match=why):
            hpcdist.reshard(comm, array, before, after, out=out)

    good, read_only = np.ones(2), np.ones(2)
    read_only.flags.writeable = False
    refused("has no attribute 'shape'", [1.0, 1.0] if last else good)
    refused("must be a C-contiguous", np.ones(3) if last else good, after=held)
    refused("holds Python objects", np.array([[], []], object))
    refused("has masked values", np.ma.array(good, mask=[False, last]))
    refused("is read-only", good, out=read_only if last else np.ones(2))
    refused("which cannot be added", np.zeros(2, "M8[s]"), Layout.summands(2, range(comm.size)), Layout.sharded(2, [0]))
    if comm.size > 1:
        refused("different graphs", good.astype(">f8" if last else "<f8"))
        order = [0, 1] if last else [1, 0]
        refused("different graphs", np.ones(2), Layout.replicated(2, [0]), Layout.replicated(2, order))


def test_cycle_on_one_rank_raises_on_all(comm):
    graph = swapped(comm)
    if comm.rank == 0:
        graph.compute("f", mix, [graph.buffers["y"]], Form(Layout.sharded(comm.size, range(comm.size))))
        graph.before("f", "y")
    with pytest.raises(AgreedError, match="rank 0: GraphError: swapped has a cycle: "):
        hpcdist.plan_graph(comm, graph)
    with pytest.raises(AgreedError, match="swapped needs rank -1"):
        hpcdist.plan_graph(comm, swapped(comm), [-1] * comm.size)


def test_arrays_that_overlap_at_different_rows_are_rejected(comm):
    room, rank = np.zeros(2), comm.rank
    graph, ranks = Graph("doubled"), range(comm.size)
    x = graph.input("x", Form(Layout.replicated(2, ranks), (), np.float64))
    graph.keep(graph.move(x, Layout(2, tuple(Piece(each, 1, 2) for each in ranks)), name="y"))
    with pytest.raises(AgreedError, match="overlap in memory at different rows"):
        hpcdist.plan_graph(comm, graph, arrays={("x", rank): room, ("y", rank): room[:1]})


@pytest.mark.mpi(min_size=2)
def test_messages_of_an_earlier_epoch_are_dropped(comm):
    transport = transport_of(comm)
    key = np.array(MessageKey(0, 1, 0, 0, 0, 0, 0), np.int64)
    if comm.rank == 0:
        sent = []
        for epoch, count in ((1, 40), (1, 90), (2, 20), (3, 40)):
            key[0] = epoch
            request = transport.send_keyed(key.copy(), np.full(count, epoch, np.float32), 1, 7)
            request.start()
            sent.append(request)
        for request in sent:
            request.wait()
            request.free()
    if comm.rank == 1:
        room, key[0] = np.zeros(40, np.float32), 3
        request = KeyedReceive(transport, key, room, 0, 7)
        request.start()
        request.wait()
        assert (room == 3).all()
        request.free()
    comm.Barrier()
    if comm.rank == 0:
        key[:2] = 3, 2
        request = transport.send_keyed(key, np.zeros(40, np.float32), 1, 7)
        request.start()
        request.wait()
        request.free()
    if comm.rank == 1:
        request = KeyedReceive(transport, key, room, 0, 7)
        request.start()
        with pytest.raises(TransferError, match=r"epoch 3, run 2, .* but expected \(epoch 3, run 1"):
            request.wait()
        request.free()
