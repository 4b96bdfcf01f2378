"""Graphs: validation, execution and memory use. Ranks are threads, and sends are unbuffered."""

import copy
import importlib.util
import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from support.graph_cases import inputs_of, mix, play_graph, programs_of, random_graph, run_on_threads
from support.matrix import WHOLE
from support.serial_graphs import run_serially
from support.thread_transport import ThreadWorld

from hpcdist.errors import GraphError, ScheduleError
from hpcdist.graph.bound import BoundGraph
from hpcdist.graph.graph import Form, Graph
from hpcdist.graph.lower import lower
from hpcdist.schedule.layout import Layout, Piece
from hpcdist.transport import TransferError
from hpcdist.transport.keyed import KeyedReceive, MessageKey

STAGES = Path(__file__).parents[3] / "jobscripts" / "two_stages.py"


def integers(layout, row=(2,)):
    return Form(layout, row, np.int64)


def chain(nodes, rows=100, devices=(0,)):
    """Build a chain of compute nodes, each reading the output of the previous one."""
    graph = Graph("chain")
    buffer = graph.input("x", integers(Layout.sharded(rows, devices)))
    for number in range(nodes):
        (buffer,) = graph.compute(f"f{number}", mix, [buffer], buffer.form)
    graph.keep(buffer)
    return graph


# --- validation ---


def test_buffer_of_another_graph_is_rejected():
    form, one, other = Form(Layout.sharded(4, [0])), Graph("one"), Graph("other")
    mine, foreign = one.input("x", form), other.input("y", form)
    assert copy.deepcopy(one).move(mine, form.layout) == mine  # a copy of the graph accepts the same buffers
    for use in (one.keep, lambda y: one.move(y, form.layout), lambda y: one.compute("f", mix, [mine, y], form)):
        with pytest.raises(GraphError, match="buffer y does not belong to graph one"):
            use(foreign)


def test_any_callable_can_be_a_compute_node():
    graph = Graph()
    x = graph.input("x", Form(Layout.sharded(4, [0])))
    graph.keep(*graph.compute("twice", partial(np.multiply, 2), [x], x.form))
    assert "twice = partial(x)" in str(graph)


def test_cycle_error_lists_its_nodes():
    graph = chain(4)
    graph.before("f3", "f1")
    with pytest.raises(GraphError, match=r"chain has a cycle: (f\d before ){3}f\d") as found:
        graph.sequence()
    assert {*re.findall(r"f\d", str(found.value))} == {"f1", "f2", "f3"}


@pytest.mark.parametrize(
    ("names", "said"),
    [
        (["f0", "f1"], "the order of device 0 omits f2"),
        (["f0", "f1", "f2", "f1"], "the order of device 0 repeats f1"),
    ],
)
def test_order_must_list_each_node_of_the_device_once(names, said):
    graph = chain(3)
    graph.order(0, names)
    with pytest.raises(GraphError, match=said):
        lower(graph, 0)


def test_order_with_a_node_of_another_device_is_rejected():
    graph = chain(2)
    graph.compute("elsewhere", mix, [], integers(Layout.sharded(3, [1])))
    graph.order(0, ["f0", "f1", "elsewhere"])
    with pytest.raises(GraphError, match="the order of device 0 lists nodes that it does not compute: elsewhere"):
        graph.sequence()


def test_exceeded_memory_limit_reports_the_peak_node():
    graph = chain(5, rows=1000)
    assert lower(graph, 0, most_nbytes=64000).operations
    with pytest.raises(
        GraphError, match=r"needs 62\.5 KiB on rank 0, which may use 62\.4 KiB; the peak is at f\d\. Largest"
    ):
        lower(graph, 0, most_nbytes=63900)


def test_duplicate_and_unknown_names_are_rejected():
    graph = chain(1)
    with pytest.raises(GraphError, match="two buffers called x"):
        graph.input("x", integers(Layout.sharded(3, [0])))
    with pytest.raises(GraphError, match="two nodes called f0"):
        graph.compute("f0", mix, [graph.buffers["x"]])
    with pytest.raises(GraphError, match="chain has no node f7; it has f0"):
        graph.before("f0", "f7")


def test_compute_node_needs_its_inputs_on_its_devices():
    graph = Graph()
    here = graph.input("here", integers(Layout.sharded(3, [0, 1])))
    with pytest.raises(GraphError, match="f runs on device 2, which holds no part of here; move the buffer first"):
        graph.compute("f", mix, [here], integers(Layout.sharded(3, [1, 2])))
    with pytest.raises(GraphError, match="uses device 1, but placement has only 1 entries"):
        lower(graph, 0, [0])


# --- execution ---


def check_random_graphs(seeds, orders):
    for seed in seeds:
        graph = random_graph(seed)
        shared = [device // 2 for device in range(1 + max(graph.devices))]  # two devices on a rank
        play_graph(graph, programs_of(graph, shared if seed % 2 else None), range(orders))


def test_random_graphs_run_in_any_legal_order():
    check_random_graphs(range(10), 10)


@pytest.mark.soak
@pytest.mark.limit(600)
def test_random_graphs_run_in_many_legal_orders():
    check_random_graphs(range(100, 120), 500 if WHOLE else 50)


@pytest.mark.parametrize("seed", range(6))
def test_random_graphs_run_on_threads(seed):
    graph = random_graph(seed, nodes=25, devices=4)
    run_on_threads(graph)
    run_on_threads(graph, [0] * (1 + max(graph.devices)))


@pytest.mark.long
def test_missing_dependency_is_detected():
    graph = random_graph(5)
    programs, found = programs_of(graph), 0
    for rank, program in enumerate(programs):
        for number, op in enumerate(program.operations):
            if op.after:
                broken = (*program.operations[:number], replace(op, after=()), *program.operations[number + 1 :])
                hasty = [*programs[:rank], replace(program, operations=broken), *programs[rank + 1 :]]
                try:
                    play_graph(graph, hasty, range(4))
                except (ScheduleError, AssertionError):
                    found += 1
    assert found >= 20


def test_before_adds_an_ordering_dependency():
    graph = Graph()
    both = integers(Layout.sharded(4, [0, 1]))
    first, second = graph.input("a", both), graph.input("b", both)
    graph.move(first, Layout.replicated(4, [0, 1]), name="first")
    graph.move(second, Layout.replicated(4, [0, 1]), name="second")
    apart = lower(graph, 0).operations
    graph.before("first", "second")
    ordered = lower(graph, 0).operations
    assert not any(apart[before].node < op.node for op in apart for before in op.after)
    assert all(any(ordered[before].node < op.node for before in op.after) for op in ordered if op.node == 1)


def test_intermediate_buffers_reuse_memory():
    lengths = {nodes: lower(chain(nodes), 0).length for nodes in (3, 10, 60)}
    assert len({*lengths.values()}) == 1
    assert lengths[60] == 4 * 200  # the input, the kept output, and two alternating buffers


# --- data-dependent sizes ---


def exchange(size, room, counts):
    """Build an all-to-all of blocks with capacity `room`; `counts` gives the entries sent from each block."""
    graph = Graph("exchange")
    rows = Layout.sharded(size * size, range(size))
    there = Layout(
        size * size, tuple(Piece(d, s * size + d, s * size + d + 1) for d in range(size) for s in range(size))
    )
    x, n = graph.input("x", Form(rows, (room, 3))), graph.input("n", Form(rows, (), np.int64))
    graph.keep(graph.move(x, there, name="y", counts=n), graph.buffers["y.counts"])
    inputs = inputs_of(graph)
    for rank in range(size):
        inputs["n", rank] = np.array(counts[rank * size : (rank + 1) * size])
    return graph, inputs


def test_only_the_counted_entries_are_sent():
    size, room = 4, 5
    counts = [(7 * block) % (room + 1) for block in range(size * size)]
    counts[4:8] = [0] * 4  # rank 1 sends nothing
    graph, inputs = exchange(size, room, counts)
    programs = programs_of(graph)

    def main(transport):
        bound = BoundGraph(programs[transport.rank], transport)
        for key in bound.arrays.keys() & inputs.keys():
            bound.arrays[key][...] = inputs[key]
        bound()
        return bound.arrays["y", transport.rank], bound.arrays["y.counts", transport.rank]

    for rank, (received, numbers) in enumerate(ThreadWorld(size).run(main)):
        assert numbers.tolist() == counts[rank::size]
        for sender, count in enumerate(numbers):
            np.testing.assert_array_equal(received[sender, :count], inputs["x", sender][rank, :count])
            assert sender == rank or not received[sender, count:].any()


@pytest.mark.parametrize("wrong", [-1, 6])
def test_out_of_range_counts_are_rejected(wrong):
    graph, inputs = exchange(2, 5, [1, wrong, 0, 5])
    with pytest.raises(
        GraphError, match=rf"y, rank [01]: row \d has {wrong} entries; the count must be between 0 and 5"
    ):
        run_on_threads(graph, inputs=inputs)


def test_counts_must_have_one_entry_per_row():
    graph = Graph()
    x, n = (graph.input(name, integers(Layout.sharded(4, [0, 1]), row)) for name, row in (("x", (3,)), ("n", (1,))))
    with pytest.raises(GraphError, match="counts must be int64, one for each row of x"):
        graph.move(x, Layout.sharded(4, [1, 0]), counts=n)


# --- keys ---


def test_messages_of_an_earlier_epoch_are_dropped():
    def key(epoch, run=1):
        return np.array(MessageKey(epoch, run, 0, 0, 0, 0, 0), np.int64)

    def main(transport):
        if transport.rank == 0:
            for epoch, count in ((1, 4), (1, 9), (2, 2), (3, 4)):
                transport.send_keyed(key(epoch), np.full(count, epoch, np.float32), 1, 7).start()
            late = transport.send_keyed(key(3, run=2), np.zeros(4, np.float32), 1, 7)
            late.start()
            late.wait()
            return
        room = np.zeros(4, np.float32)
        request = KeyedReceive(transport, key(3), room, 0, 7)
        request.start()
        request.wait()
        assert (room == 3).all()
        request.start()
        with pytest.raises(TransferError, match=r"\(epoch 3, run 2, .*\) but expected \(epoch 3, run 1, "):
            request.wait()
        return

    ThreadWorld(2, eager=1 << 20).run(main)


def test_waiting_rank_reports_its_pending_and_last_operations():
    graph = Graph("waiting")
    x = graph.input("x", integers(Layout.sharded(4, [0])))
    (y,) = graph.compute("work", mix, [x], x.form)
    graph.move(y, Layout.sharded(4, [1]), name="there")

    def main(transport):
        bound = BoundGraph(lower(graph, transport.rank), transport, epoch=5)
        if transport.rank == 0:
            assert "is between two runs" in bound.describe()
            bound.start()
            return bound.describe(), bound.progress()
        return None

    (said, progress), _ = ThreadWorld(2).run(main)
    waits = "waits for there, step 0: 0 to 1; before that: work"
    assert said == f"rank 0 of 2 in waiting (epoch 5, run 1) {waits}"
    assert progress is None  # the caller is not blocked in the run


# --- the two-stage pipeline example ---


@pytest.fixture(scope="module")
def stages():
    spec = importlib.util.spec_from_file_location("two_stages", STAGES)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_example_matches_single_device_gradients(stages):
    graph = stages.build()
    inputs = {key: array * 1e-4 for key, array in inputs_of(graph).items()}
    held = run_serially(graph, inputs)
    w0, w1 = inputs["w0", 0].astype(float), inputs["w1", 2].astype(float)
    gradients, given = [0.0, 0.0], (("x", (0, 1)), ("wanted", (2, 3)))
    for m in range(stages.MICRO_BATCHES):
        x, wanted = (np.concatenate([inputs[f"{name}.{m}", device] for device in devices]) for name, devices in given)
        h = np.tanh(x @ w0)
        y = np.tanh(h @ w1)
        slope = (y - wanted) * (1 - y * y)
        gradients[1] += h.T @ slope
        gradients[0] += x.T @ (slope @ w1.T * (1 - h * h))
    for number, device in ((0, 0), (0, 1), (1, 2), (1, 3)):
        np.testing.assert_allclose(held[f"gradient{number}", device], gradients[number], rtol=1e-4, atol=1e-6)


def test_the_example_runs_on_threads(stages):
    graph = stages.build()
    programs = programs_of(graph)
    wanted = run_serially(graph, inputs_of(graph))

    def main(transport):
        bound = BoundGraph(programs[transport.rank], transport)
        for key, array in inputs_of(graph).items():
            if key in bound.arrays:
                bound.arrays[key][...] = array
        bound()
        return bound.arrays

    for arrays in ThreadWorld(4).run(main):
        for key, array in arrays.items():
            np.testing.assert_allclose(array, wanted[key], rtol=1e-5)
