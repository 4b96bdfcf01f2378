"""Invalid or interrupted collective calls raise the same error on all ranks, and leave the arrays unchanged."""

import numpy as np
import pytest
from mpi4py import MPI
from support.collective_cases import assert_same_error

import hpcdist
from hpcdist import Form, Graph, Layout
from hpcdist.collectives.call.plan_cache import INTERRUPTED
from hpcdist.collectives.plan.plan import Plan
from hpcdist.errors import AgreedError

pytestmark = pytest.mark.mpi
RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
LAST = SIZE - 1
ZERO_COPY_COUNT = 1 << 15  # of float64


def on_last_rank(wrong, right):
    return wrong if RANK == LAST else right


@pytest.mark.parametrize(
    ("out", "message"),
    [
        ({"v": np.zeros(3)}, "out must have the same keys, or the same length, as buffer"),
        (np.zeros(3), "out must have the same keys, or the same length, as buffer"),
        ({"w": np.zeros(4)}, "out['w'] must have the shape, dtype and kind of memory of buffer['w']"),
        ({"w": np.zeros(3, np.float32)}, "out['w'] must have the shape, dtype and kind of memory of buffer['w']"),
    ],
    ids=["key", "array", "shape", "dtype"],
)
def test_outputs_of_a_fused_call_must_match_its_inputs(comm, out, message):
    valid = {"w": np.zeros(3)}
    out = on_last_rank(out, valid)
    assert_same_error(lambda: hpcdist.allreduce(comm, {"w": np.ones(3)}, out=out), f"rank {LAST}: {message}")
    assert not valid["w"].any()


def test_dict_of_outputs_in_the_place_of_the_operator_is_refused(comm):
    assert_same_error(
        lambda: hpcdist.allreduce(comm, {"w": np.ones(3)}, {"w": np.zeros(3)}), "pass the array for the result as out="
    )


@pytest.mark.parametrize("dtype", [("float32", -1), "float32,(2"], ids=["negative subarray", "open bracket"])
def test_malformed_dtype_on_one_rank_is_refused_on_all(comm, dtype):
    dtype = on_last_rank(dtype, "float32")
    assert_same_error(lambda: hpcdist.empty(3, dtype, comm), f"rank {LAST}: ", "do not describe a valid array")


@pytest.mark.parametrize(
    ("out", "message"),
    [
        (np.broadcast_to(0.0, 2), f"y on device {LAST} is an output, but the array given for it is read-only"),
        ([0.0, 0.0], f"y on device {LAST} .*list"),
    ],
    ids=["read-only", "list"],
)
def test_graph_refuses_an_output_that_it_cannot_write(comm, out, message):
    graph = Graph("copied")
    layout = Layout.sharded(2 * SIZE, range(SIZE))
    graph.keep(graph.move(graph.input("x", Form(layout, (), np.float64)), layout, name="y"))
    arrays = {("x", RANK): np.ones(2), ("y", RANK): np.zeros(2)}
    with pytest.raises(AgreedError, match=f"rank {LAST}: .*{message}"):
        hpcdist.plan_graph(comm, graph, arrays=arrays | on_last_rank({("y", RANK): out}, {}))
    plan = hpcdist.plan_graph(comm, graph, arrays=arrays)
    plan()
    plan.close()
    assert arrays["y", RANK].tolist() == [1, 1]


@pytest.mark.mpi(min_size=2)
def test_interrupted_zero_copy_call_is_not_repeated(comm, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    array = hpcdist.empty(ZERO_COPY_COUNT, np.float64, comm)
    array[:] = 1
    with monkeypatch.context() as patch:
        patch.setattr(Plan, "__call__", interrupt)
        with pytest.raises(KeyboardInterrupt):
            hpcdist.allreduce(comm, array)
    assert_same_error(lambda: hpcdist.allreduce(comm, array), INTERRUPTED)
    assert (array == 1).all()


@pytest.mark.mpi(min_size=2)
def test_failure_to_bind_another_input_on_one_rank_raises_on_all(comm, monkeypatch):
    def fail(*_):
        raise MemoryError("no scratch memory")

    out = hpcdist.empty(ZERO_COPY_COUNT, np.float64, comm)
    first = np.ones(ZERO_COPY_COUNT)
    second = 2 * first
    hpcdist.allreduce(comm, first, out=out)
    with monkeypatch.context() as patch:
        if RANK == LAST:
            patch.setattr(Plan, "__init__", fail)
        with pytest.raises(AgreedError, match=f"rank {LAST}: .*no scratch memory"):
            hpcdist.allreduce(comm, second, out=out)
    assert (out == SIZE).all()
    hpcdist.allreduce(comm, second, out=out)
    assert (out == 2 * SIZE).all()
