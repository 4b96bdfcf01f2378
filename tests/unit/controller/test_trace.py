"""Tracing sharded functions into graphs: results, graph size and rejected programs."""

import pickle

import numpy as np
import pytest
from support.serial_graphs import run_serially

from hpcdist.controller import Pipeline, Stage, allreduce
from hpcdist.controller.resources import Resources
from hpcdist.controller.trace import ARRAY, sharded, spec_of, trace
from hpcdist.errors import ArgumentError
from hpcdist.graph.graph import Form
from hpcdist.graph.lower import lower
from hpcdist.schedule.layout import Layout
from hpcdist.schedule.program import OpKind


@sharded
def double(x):
    return x * 2


@sharded
def increment(x):
    return x + 1


@sharded
def halve(x):
    return x / 2


@sharded(summed=True)
def gradient(weights, x, y):
    error = x @ weights["w"] + weights["b"] - y
    return {"w": x.T @ error, "b": error.sum(0, keepdims=True)}


@sharded
def descend(weights, slopes, rate):
    return {name: weights[name] - rate * slopes[name] for name in weights}


def scattered(array, devices):
    return spec_of(Form(Layout.sharded(len(array), devices.devices), array.shape[1:], array.dtype), False)


def replicated(array, devices):
    return spec_of(Form(Layout.replicated(len(array), devices.devices), array.shape[1:], array.dtype), True)


def results(program, *arrays):
    """Run a traced program serially on unsharded arrays and return its results."""
    inputs = {}
    for name, array in zip(program.inputs, arrays, strict=True):
        layout = program.graph.buffers[name].form.layout
        for device in layout.ranks:
            inputs[name, device] = np.concatenate([array[p.start : p.stop] for _, p in layout.held(device)])
    held = run_serially(program.graph, inputs)
    found = []
    for name in program.results:
        layout = program.graph.buffers[name].form.layout
        whole = np.concatenate([held[name, device] for device in layout.ranks])
        found.append(whole[: layout.length])
    return found


def test_example_program_from_the_pathways_paper():
    """Figure 2 of "Pathways": three functions on two devices each."""
    resources = Resources([(1, 2, 3), (4, 5, 6)])
    a, b, c = (function.on(resources.allocate(2)) for function in (double, increment, halve))

    def f(v):
        x = a(v)
        return b(x), a(c(x))

    v = np.array([1.0, 2.0])
    program = trace(f, (scattered(v, a.devices),))
    y, z = results(program, v)
    assert y.tolist() == [3, 5]
    assert z.tolist() == [2, 4]
    assert str(program.graph) == (
        "f: 7 nodes on 6 devices\n"
        "input input0: float64 sharded[2] on 0..1\n"
        "double#0 = double(input0) -> double#0: float64 sharded[2] on 0..1\n"
        "double#0>0 = ring(double#0) -> double#0>0: float64 sharded[2] on 2..3\n"
        "increment#2 = increment(double#0>0) -> increment#2: float64 sharded[2] on 2..3\n"
        "double#0>1 = ring(double#0) -> double#0>1: float64 sharded[2] on 4..5\n"
        "halve#4 = halve(double#0>1) -> halve#4: float64 sharded[2] on 4..5\n"
        "halve#4>0 = ring(halve#4) -> halve#4>0: float64 sharded[2] on 0..1\n"
        "double#6 = double(halve#4>0) -> double#6: float64 sharded[2] on 0..1\n"
        "keep double#6, increment#2"
    )


@pytest.mark.parametrize("devices", [1, 2, 5, 64])
def test_training_step_graph_size_is_independent_of_the_device_count(devices):
    mesh = Resources([range(devices)]).allocate(devices)
    rng = np.random.default_rng(devices)
    w, b, x, y = rng.normal(size=(3, 2)), rng.normal(size=(1, 2)), rng.normal(size=(70, 3)), rng.normal(size=(70, 2))

    def step(weights, x, y):
        return descend.on(mesh)(weights, gradient.on(mesh)(weights, x, y), 0.1)

    weights = {"w": replicated(w, mesh), "b": replicated(b, mesh)}
    program = trace(step, (weights, scattered(x, mesh), scattered(y, mesh)))
    assert len(program.graph.nodes) == 4  # two functions and two all-reduces
    assert program.returned == {"w": ARRAY, "b": ARRAY}
    assert all(spec.replicated for spec in program.specs)
    error = x @ w + b - y
    new_w, new_b = results(program, w, b, x, y)
    np.testing.assert_allclose(new_w, w - 0.1 * x.T @ error)
    np.testing.assert_allclose(new_b, b - 0.1 * error.sum(0, keepdims=True))


def test_pickled_graph_resolves_its_functions():
    mesh = Resources([range(2)]).allocate(2)
    program = trace(double.on(mesh), (scattered(np.zeros(5), mesh),))
    graph = pickle.loads(pickle.dumps(program.graph))
    assert graph.nodes[0].function.function is double
    assert str(graph) == str(program.graph)
    assert lower(graph, 1).operations


def test_array_is_transferred_once_per_consuming_slice():
    resources = Resources([range(4)])
    one, other = resources.allocate(2), resources.allocate(2)

    def f(x):
        return double.on(other)(x), increment.on(other)(x), halve.on(one)(x)

    assert len(trace(f, (scattered(np.zeros(5), one),)).graph.nodes) == 4


@sharded
def first_row_only(x):
    return x[:1]


@sharded
def uneven(x):
    return np.zeros((1, len(x)))


@sharded
def inverse(x):
    return np.linalg.inv(x)


def test_function_may_return_fewer_rows():
    mesh = Resources([range(3)]).allocate(3)
    program = trace(first_row_only.on(mesh), (scattered(np.zeros(10), mesh),))
    assert results(program, np.arange(10.0))[0].tolist() == [0, 3, 6]


@pytest.mark.parametrize(
    ("function", "said"),
    [
        (lambda mesh: lambda x: x + 1, "unsupported operand"),
        (lambda mesh: lambda x: np.sum(x), "input0 has no values during tracing"),
        (lambda mesh: lambda x: 3, "uses or returns a value of type int: a program may use"),
        (lambda mesh: lambda x: double.on(mesh)(3), "double needs at least one sharded array"),
        (lambda mesh: uneven.on(mesh), r"uneven returns shards with incompatible .*: float64\[1, 3\], float64\[1, 4\]"),
        (lambda mesh: inverse.on(mesh), r"inverse was called with zeros .* failed for float64\[3\]: LinAlgError"),
    ],
    ids=["operator", "numpy", "constant", "no array", "uneven", "fails"],
)
def test_untraceable_program_is_rejected(function, said):
    mesh = Resources([range(3)]).allocate(3)
    with pytest.raises((ArgumentError, TypeError), match=said):
        trace(function(mesh), (scattered(np.zeros(10), mesh),))


def test_an_array_of_another_program_is_refused():
    mesh = Resources([range(3)]).allocate(3)
    kept = []
    trace(lambda x: kept.append(x) or double.on(mesh)(x), (scattered(np.zeros(10), mesh),))
    with pytest.raises(ArgumentError, match="uses or returns a value of type Traced of another program"):
        trace(lambda x: double.on(mesh)(kept[0]), (scattered(np.zeros(10), mesh),))


@pytest.mark.parametrize("sizes", [(4, 4), (2, 3, 4), (1, 6)])
def test_allreduce_across_slices_minimizes_traffic_between_them(sizes):
    resources, count = Resources([range(20)]), len(sizes)
    slices = [resources.allocate(size) for size in sizes]
    graph = trace(allreduce, ([scattered(np.zeros(720 * len(each)), each) for each in slices],)).graph
    for each in slices:
        for device in each.devices:
            sends = [op for op in lower(graph, device).operations if op.kind is OpKind.SEND]
            assert (
                sum(op.count for op in sends if op.peer not in each.devices) * len(each) == 1440 * (count - 1) / count
            )


@pytest.mark.parametrize("other", [np.zeros(6), np.zeros(5), np.zeros((4, 1)), np.zeros(4, np.float32)])
def test_allreduce_rejects_mismatched_shapes_and_dtypes(other):
    devices = Resources([range(2)]).allocate(2)
    with pytest.raises(ArgumentError, match="needs the same shapes and dtype on all devices"):
        trace(allreduce, ([scattered(np.zeros(4), devices), scattered(other, devices)],))


@pytest.mark.parametrize(
    ("schedule", "said"),
    [("zbv", "zbv on 2 slices needs 4 stages"), ("none", "no pipeline schedule 'none'"), ("1f1b", "needs scattered")],
)
def test_invalid_pipeline_is_rejected(schedule, said):
    devices = Resources([range(2)]).allocate(2)
    x = spec_of(Form(Layout.replicated(4, devices.devices)), True)
    with pytest.raises(ArgumentError, match=said):
        trace(Pipeline([Stage(double, double, double)] * 2, double, [*devices], schedule), ([x] * 2, [x] * 4, [x] * 4))
