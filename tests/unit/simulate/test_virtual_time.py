"""Simulation of programs in virtual time: closed forms, critical paths and traces."""

import json
from itertools import pairwise
from math import log2

import pytest
from support.graph_cases import mix, programs_of, random_graph
from support.thread_transport import ThreadWorld

from hpcdist import algorithms
from hpcdist.errors import ScheduleError
from hpcdist.graph.bound import BoundGraph
from hpcdist.graph.graph import Form, Graph
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.cost import Model
from hpcdist.schedule.layout import Layout
from hpcdist.schedule.lower import lower
from hpcdist.schedule.program import OpKind
from hpcdist.simulate.draw_timeline import draw
from hpcdist.simulate.virtual_time import simulate
from hpcdist.timeline import chrome as timeline

MODEL = Model(alpha=1e-5, beta=1e-9, gamma=3e-10)
EXACT = {"rel": 1e-9}


def programs(schedule, count, ranks=None):
    ranks = range(schedule.size) if ranks is None else ranks
    return [lower(schedule, rank, ChunkMap.near_equal(schedule, count), count) for rank in ranks]


def ring_seconds(size, nbytes):
    part = nbytes / size
    return (size - 1) * (2 * (MODEL.alpha + MODEL.beta * part) + MODEL.gamma * part)


def halving_doubling_seconds(size, nbytes):
    part = nbytes / size * (size - 1)
    return 2 * log2(size) * MODEL.alpha + 2 * MODEL.beta * part + MODEL.gamma * part


@pytest.mark.sampled
@pytest.mark.parametrize("size", [2, 4, 8, 64])
@pytest.mark.parametrize("name", ["ring", "halving_doubling"])
def test_closed_forms_hold_with_and_without_roles(name, size):
    schedule = algorithms.allreduce(name, size)
    wanted = (ring_seconds if name == "ring" else halving_doubling_seconds)(size, 4 * 640 * size)
    full = simulate(programs(schedule, 640 * size), MODEL)
    assert full.seconds == pytest.approx(wanted, **EXACT)
    one = simulate(programs(schedule, 640 * size, [0]), MODEL, roles=[0] * size)
    assert one.seconds == pytest.approx(full.seconds, **EXACT)


@pytest.mark.soak
def test_a_ring_of_thousands_of_ranks():
    size = 4096
    made = simulate(programs(algorithms.ring(size), 16 * size, [0]), MODEL, roles=[0] * size)
    assert made.seconds == pytest.approx(ring_seconds(size, 64 * size), **EXACT)


def pipeline(stages, micro_batches, rows=1000, forward=3e-3, backward=5e-3, width=1):
    """Build a 1F1B pipeline with the same number of devices in each stage."""
    graph = Graph("pipeline")
    devices = [range(stage * width, (stage + 1) * width) for stage in range(stages)]
    held = [Form(Layout.sharded(rows, each)) for each in devices]
    there = {}
    for m in range(micro_batches):
        there[m] = [graph.input(f"x.{m}", held[0])]
        for stage in range(stages):
            x = graph.move(there[m][-1], held[stage].layout)
            there[m] += graph.compute(f"F{stage}.{m}", mix, [x], held[stage], seconds=forward)
    for m in range(micro_batches):
        slope = there[m][-1]
        for stage in reversed(range(stages)):
            slope = graph.move(slope, held[stage].layout)
            (slope,) = graph.compute(f"B{stage}.{m}", mix, [slope], held[stage], seconds=backward)
    for stage in range(stages):
        ahead = min(micro_batches, stages - stage)
        order = [f"F{stage}.{m}" for m in range(ahead)]
        for m in range(micro_batches):
            order += [f"B{stage}.{m}", *([f"F{stage}.{m + ahead}"] if m + ahead < micro_batches else [])]
        for device in devices[stage]:
            graph.order(device, order)
    return graph


@pytest.mark.parametrize(("stages", "micro_batches"), [(1, 1), (2, 4), (4, 4), (4, 8), (5, 3), (8, 16)])
def test_1f1b_has_the_textbook_bubble(stages, micro_batches):
    free = Model(alpha=0.0, beta=0.0, gamma=0.0)
    made = simulate(programs_of(pipeline(stages, micro_batches)), free)
    assert made.seconds == pytest.approx((stages - 1 + micro_batches) * 8e-3, **EXACT)


def test_a_chain_of_forward_passes_is_limited_by_its_slowest_part():
    graph, stages, micro_batches, rows = Graph("chain"), 4, 10, 1000
    for m in range(micro_batches):
        x = graph.input(f"x.{m}", Form(Layout.sharded(rows, [0])))
        for stage in range(stages):
            x = graph.move(x, Layout.sharded(rows, [stage]))
            (x,) = graph.compute(f"F{stage}.{m}", mix, [x], x.form, seconds=1e-3)
    message = MODEL.alpha + MODEL.beta * 4 * rows
    made = simulate(programs_of(graph), MODEL)
    assert made.seconds == pytest.approx(stages * 1e-3 + (stages - 1) * message + (micro_batches - 1) * 1e-3, **EXACT)


def test_one_device_can_represent_its_stage():
    graph = pipeline(2, 6, rows=1200, width=4)
    every = programs_of(graph)
    full = simulate(every, MODEL)
    roles = [0] * 4 + [1] * 4
    assert simulate([every[0], every[4]], MODEL, roles=roles).seconds == pytest.approx(full.seconds, **EXACT)


@pytest.mark.parametrize("seed", range(10))
def test_the_critical_path_accounts_for_the_total_time(seed):
    made = simulate(programs_of(random_graph(seed)), MODEL)
    path = made.critical_path
    assert sum(event.end - event.start for event in path) == pytest.approx(made.seconds, **EXACT)
    assert all(one.end == other.start for one, other in pairwise(path))


def test_a_slower_function_is_on_the_critical_path():
    made = simulate(programs_of(pipeline(3, 4)), MODEL)
    graph = pipeline(3, 4)
    slow = graph["F1.2"]
    graph.nodes[slow.number] = type(slow)(**{**vars(slow), "seconds": 0.1})
    slower = simulate(programs_of(graph), MODEL)
    assert slower.seconds > made.seconds + 0.05
    assert "F1.2" in [event.name for event in slower.critical_path]


def test_a_deadlock_is_detected():
    schedule = algorithms.ring(3)
    with pytest.raises(ScheduleError, match="ring: deadlock; rank 0 waits to"):
        simulate([*programs(schedule, 9, [0, 1]), lower(algorithms.tree(3), 2, ChunkMap(1, 9), 9)], MODEL)


def test_a_run_and_its_prediction_have_the_same_trace_format(tmp_path):
    graph = pipeline(2, 3)
    predicted = simulate(programs_of(graph), MODEL)
    programs = programs_of(graph)
    everywhere = ThreadWorld(2).run(lambda transport: BoundGraph(programs[transport.rank], transport).record())
    happened = [event for events in everywhere for event in events]
    assert {event[:4] for event in happened} >= {event[:4] for event in predicted.events}
    traces = []
    for events in (happened, [*predicted.events]):
        timeline.write_chrome_trace(events, tmp_path / "trace.json")
        traces.append(json.loads((tmp_path / "trace.json").read_text())["traceEvents"])
        draw(events, tmp_path / "line.png", "a pipeline")
        assert (tmp_path / "line.png").stat().st_size > 10000
    assert {*traces[0][0]} == {*traces[1][0]}
    assert {event["name"] for event in traces[0]} >= {event["name"] for event in traces[1]}


def test_ranks_that_send_to_all_others_start_with_different_peers():
    peers = [
        [op.peer for op in each.operations if op.kind is OpKind.SEND]
        for each in programs(algorithms.allreduce("direct", 5), 10)
    ]
    assert [sorted(at_once) for at_once in zip(*peers, strict=True)] == [[*range(5)]] * 8
