"""Collectives on NumPy buffers over MPI: the shared test cases and those specific to host memory."""

import numpy as np
import psutil
import pytest
from mpi4py import MPI
from support.collective_cases import *  # noqa: F403
from support.collective_cases import COMM, LAST, RANK, SIZE, assert_same_error

import hpcdist
from hpcdist import algorithms
from hpcdist.collectives.choose.decide import LARGEST_MESSAGE

pytestmark = pytest.mark.mpi


@pytest.mark.soak
@pytest.mark.ranks(2)
@pytest.mark.limit(300)
def test_allreduce_handles_a_buffer_larger_than_2_gib(comm):
    """Both messages exceed LARGEST_MESSAGE and are split, although segmentation is disabled."""
    if comm.allreduce(psutil.virtual_memory().available, MPI.MIN) < 8 << 30:
        pytest.skip("needs 8 GiB of free memory")
    count = (1 << 29) + 3
    buffer = np.arange(count, dtype=np.int32)
    assert buffer.nbytes > 1 << 31
    assert buffer[count // 2 :].nbytes > LARGEST_MESSAGE
    buffer += 7 * RANK
    hpcdist.plan(comm, buffer, algorithm="ring", segment_nbytes=0)()
    part = 1 << 26
    for start in range(0, count, part):
        index = np.arange(start, min(start + part, count), dtype=np.int32)
        index *= 2  # wraps, as the sum does
        index += 7
        assert np.array_equal(buffer[start : start + part], index), f"from element {start} on"


# --- plan attributes ---


def test_plan_reports_its_algorithm_segment_size_topology_and_reason(comm):
    plan = hpcdist.plan(comm, np.zeros(4), algorithm="tree", segment_nbytes=4096)
    assert (plan.algorithm, plan.segment_nbytes, plan.why) == ("tree", 4096, "it was requested explicitly")
    assert plan.topology == (0,) * SIZE
    assert plan.schedule.size == SIZE


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("nbytes", [1, 8, 15])
def test_segment_size_rounds_down_to_at_least_one_element(comm, nbytes):
    buffer = np.full(50, RANK + 1)
    plan = hpcdist.plan(comm, buffer, algorithm="ring", segment_nbytes=nbytes)
    assert {
        (stage.capacity, each.units) for stage in plan.bound.program.code.stages for each in stage.instructions
    } <= {(1, 0), (1, 1)}
    plan()
    assert (buffer == SIZE * (SIZE + 1) // 2).all()


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_auto_selects_the_same_algorithm_on_all_ranks_and_reports_why(comm):
    several = [rank % 2 for rank in range(SIZE)]  # a single node would use shared memory
    for count in (1, 1 << 18):
        plan = hpcdist.plan(comm, np.zeros(count), topology=several)
        assert comm.allgather((plan.algorithm, plan.why)) == [(plan.algorithm, plan.why)] * SIZE
        assert plan.algorithm in algorithms.ALLREDUCE
        assert "lowest predicted time" in plan.why


# --- mismatched arguments (at least two ranks) ---

ALIKE = {"count": 12, "dtype": "float64", "op": "sum", "algorithm": "ring"}
DIFFERENT = {"count": 13, "dtype": "float32", "op": "max", "algorithm": "tree"}


def arguments(different):
    """Return this rank's arguments; the last rank differs in the field `different`."""
    said = {**ALIKE, different: DIFFERENT[different]} if RANK == LAST else ALIKE
    return np.zeros(said["count"], said["dtype"]), said["op"], said["algorithm"]


def spans(last):
    """Return the prefix with which an error message names ranks 0 to `last`."""
    return "rank 0: " if last == 0 else f"ranks 0-{last}: "


@pytest.mark.extra_ranks(2, 5)
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("cached", [False, True], ids=["first", "cached"])
@pytest.mark.parametrize("field", ALIKE)
def test_mismatched_call_arguments_raise_the_same_error_on_all_ranks(field, cached):
    if cached:  # cache both calls on all ranks; then only one rank makes the second
        hpcdist.allreduce(COMM, np.zeros(ALIKE["count"]), algorithm="ring")
        both = {**ALIKE, field: DIFFERENT[field]}
        hpcdist.allreduce(COMM, np.zeros(both["count"], both["dtype"]), both["op"], both["algorithm"])
    buffer, op, algorithm = arguments(field)
    assert_same_error(
        lambda: hpcdist.allreduce(COMM, buffer, op, algorithm),
        f"{spans(LAST - 1)}{field}={ALIKE[field]!r}; rank {LAST}: {field}={DIFFERENT[field]!r}",
    )


@pytest.mark.extra_ranks(2, 5)
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("field", ALIKE)
def test_mismatched_plan_arguments_raise_the_same_error_on_all_ranks(field):
    buffer, op, algorithm = arguments(field)
    assert_same_error(
        lambda: hpcdist.plan(COMM, buffer, op=op, algorithm=algorithm),
        f"{spans(LAST - 1)}{field}={ALIKE[field]!r}; rank {LAST}: {field}={DIFFERENT[field]!r}",
    )


@pytest.mark.extra_ranks(2, 5)
@pytest.mark.mpi(min_size=2)
def test_mismatched_collectives_raise_on_all_ranks():
    def call():
        if RANK == 0:
            hpcdist.bcast(COMM, np.zeros(3))
        else:
            hpcdist.reduce(COMM, np.zeros(3))

    assert_same_error(call, "rank 0: call='bcast'", "call='reduce'")


@pytest.mark.extra_ranks(2, 5)
@pytest.mark.mpi(min_size=2)
def test_mismatched_roots_raise_on_all_ranks():
    assert_same_error(lambda: hpcdist.bcast(COMM, np.zeros(3), root=int(RANK == 0)), "rank 0: root=1", "root=0")


@pytest.mark.extra_ranks(2, 5)
@pytest.mark.mpi(min_size=2)
def test_mismatched_topologies_or_segment_sizes_raise_on_all_ranks():
    nodes = [0] * SIZE if RANK else list(range(SIZE))
    assert_same_error(lambda: hpcdist.plan(COMM, np.zeros(3), topology=nodes), "rank 0: topology=(0, 1")
    assert_same_error(lambda: hpcdist.plan(COMM, np.zeros(3), segment_nbytes=64 << RANK), "rank 0: segment_nbytes=64")


# --- invalid arguments: passed by the last rank only, but raised on all ranks ---


class OnADevice:
    """A minimal stand-in for a CuPy array."""

    size, dtype = 12, np.dtype("float64")

    @property
    def __cuda_array_interface__(self):
        return {"version": 3}


def read_only():
    array = np.zeros(12)
    array.flags.writeable = False
    return array


UNUSABLE = {
    "text": (lambda: np.zeros(12, "S8"), "buffer has dtype |S8; supported are float64"),
    "the other byte order": (lambda: np.zeros(12, ">f8"), "buffer has dtype >f8"),
    "a masked array": (lambda: np.ma.zeros(12), "buffer is a MaskedArray"),
    "a list": (lambda: [[0.0] * 6] * 2, "must be a NumPy or CuPy array, not "),
    "device memory": (OnADevice, "buffer is in device memory"),
    "memory that cannot be written": (read_only, "buffer is read-only"),
}


@pytest.mark.parametrize("cached", [False, True], ids=["first", "cached"])
@pytest.mark.parametrize("what", UNUSABLE)
def test_invalid_buffer_on_one_rank_is_rejected_on_all(what, cached):
    make, said = UNUSABLE[what]
    if cached:
        hpcdist.allreduce(COMM, np.zeros(12))
    assert_same_error(lambda: hpcdist.allreduce(COMM, make() if RANK == LAST else np.zeros(12)), f"rank {LAST}: ", said)
    assert_same_error(lambda: hpcdist.plan(COMM, make() if RANK == LAST else np.zeros(12)), f"rank {LAST}: ", said)


@pytest.mark.parametrize("name", ["buffer", "out"])
def test_plan_rejects_a_strided_array_on_all_ranks(name):
    arrays = {"buffer": np.zeros(12), "out": np.zeros(12)} | ({name: np.zeros(24)[::2]} if RANK == LAST else {})
    assert_same_error(lambda: hpcdist.plan(COMM, **arrays), f"rank {LAST}: {name} of shape (12,) is not contiguous")


def test_read_only_input_is_accepted_out_of_place():
    assert (hpcdist.allreduce(COMM, read_only(), out=np.ones(12)) == 0).all()


@pytest.mark.parametrize(
    ("out", "said"),
    [
        (lambda buffer: np.zeros(11), "out is float64[11], but buffer is float64[12]"),
        (lambda buffer: np.zeros(12, np.float32), "out is float32[12], but buffer is float64[12]"),
        (lambda buffer: buffer, "out overlaps buffer"),
        (lambda buffer: read_only(), "out is read-only"),
    ],
    ids=["count", "dtype", "overlap", "read-only"],
)
def test_invalid_out_buffer_is_rejected_on_all_ranks(out, said):
    buffer = np.zeros(12)
    wrong = out(buffer) if RANK == LAST else np.zeros(12)
    assert_same_error(lambda: hpcdist.plan(COMM, buffer, wrong), f"rank {LAST}: ", said)
    assert_same_error(lambda: hpcdist.allreduce(COMM, buffer, out=wrong), f"rank {LAST}: ", said)


@pytest.mark.parametrize(
    ("keywords", "said"),
    [
        ({"op": "mean"}, "there is no operation 'mean'; choose from sum, avg, max, min, prod"),
        ({"algorithm": "rong"}, "no all-reduce algorithm called 'rong'; choose from auto, ring"),
        ({"algorithm": "hierarchical:ring+rong"}, "called 'rong'"),
        ({"op": ["sum"]}, "there is no operation"),
        ({"segment_nbytes": -1}, "segment_nbytes must be a number of bytes (0: whole messages), not -1"),
        ({"segment_nbytes": "4MiB"}, "segment_nbytes must be a number of bytes"),
        ({"topology": [0] * (SIZE + 1)}, f"the topology must be {SIZE} node numbers"),
        ({"topology": 5 if RANK == LAST else [0] * SIZE}, "the topology must be node numbers, one per rank, not 5"),
        ({"topology": []}, f"the topology must be {SIZE} node numbers"),
        ({"topology": "a" * SIZE}, f"the topology must be {SIZE} node numbers"),
        ({"selection": 5}, "the selection table cannot be used"),
        ({"selection": "no/such/table.json"}, "the selection table cannot be used"),
    ],
)
def test_invalid_plan_argument_is_rejected_on_all_ranks(keywords, said):
    algorithm = {"algorithm": "ring"} if "topology" in keywords else {}
    assert_same_error(lambda: hpcdist.plan(COMM, np.zeros(12), **algorithm, **keywords), said)


def test_out_of_range_root_is_rejected_on_all_ranks():
    assert_same_error(
        lambda: hpcdist.bcast(COMM, np.zeros(3), root=SIZE), f"root must be a rank in 0..{SIZE - 1}, got {SIZE}"
    )
    assert_same_error(
        lambda: hpcdist.reduce(COMM, np.zeros(3), root=-1), f"root must be a rank in 0..{SIZE - 1}, got -1"
    )


@pytest.mark.mpi(min_size=2)
def test_alltoall_with_an_indivisible_count_is_rejected_on_all_ranks():
    buffer, out = np.zeros(SIZE + 1), np.zeros(SIZE + 1)
    assert_same_error(lambda: hpcdist.alltoall(COMM, buffer, out), f"{SIZE + 1} elements cannot be split into {SIZE}")


def test_alltoall_without_out_is_rejected():
    assert_same_error(lambda: hpcdist.alltoall(COMM, np.zeros(SIZE), None), "needs out")
    hpcdist.alltoall(COMM, np.zeros(SIZE), np.empty(SIZE))  # caches the call
    assert_same_error(lambda: hpcdist.alltoall(COMM, np.zeros(SIZE), None), "needs out")


def test_invalid_communicator_is_rejected():
    with pytest.raises(TypeError, match="mpi4py intracommunicator, not NoneType"):
        hpcdist.allreduce(None, np.zeros(3))
    with pytest.raises(ValueError, match="COMM_NULL"):
        hpcdist.allreduce(MPI.COMM_NULL, np.zeros(3))


def test_invalid_arguments_are_detected_after_valid_ones_were_cached(comm):
    buffer, out = np.ones((4, 4), np.float32), np.ones((4, 4), np.float32)
    hpcdist.allreduce(comm, buffer)
    hpcdist.allreduce(comm, buffer, out=out)
    read_only = buffer.view()
    read_only.flags.writeable = False
    hpcdist.allreduce(comm, read_only, out=out)  # valid out of place
    bad = [
        ({"buffer": read_only}, "read-only"),
        ({"op": ["sum"]}, "there is no operation"),
        ({"out": out.reshape(16)}, "but buffer is"),
        ({"out": out.view(np.int32)}, "but buffer is"),
        ({"out": buffer}, "overlaps"),
    ]
    for change, said in bad:
        with pytest.raises(hpcdist.ArgumentError, match=said):
            hpcdist.allreduce(comm, **{"buffer": buffer, **(change if RANK == LAST else {})})
    np.testing.assert_array_equal(hpcdist.allreduce(comm, np.ones(3)), [SIZE] * 3)


@pytest.mark.mpi(min_size=2)
def test_fast_path_is_skipped_when_ranks_mix_shared_and_ordinary_arrays(comm):
    """The last rank repeats the same call while the other ranks switch to a shared array."""
    ordinary, shared = np.empty(20_000, np.int64), hpcdist.empty(20_000, "int64", comm)
    mixed = ordinary if RANK == LAST else shared
    for _ in range(3):
        for buffer in (ordinary, mixed, mixed, ordinary):
            buffer[:] = RANK + 1
            hpcdist.allreduce(comm, buffer)
            assert (buffer == SIZE * (SIZE + 1) // 2).all()


@pytest.mark.parametrize("collective", ["bcast", "reduce", "alltoall"])
def test_an_unknown_algorithm_is_refused_by_plans_and_calls(comm, collective):
    call = getattr(hpcdist, collective)
    arrays = [np.ones(SIZE) for _ in range(2 if collective == "alltoall" else 1)]
    assert_same_error(lambda: hpcdist.plan(comm, *arrays, collective=collective, algorithm="nonsense"), "nonsense")
    assert_same_error(lambda: call(comm, *arrays, algorithm="nonsense"), "nonsense", "choose from")
