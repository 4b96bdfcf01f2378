"""Forcing and measuring the MPI library's built-in all-reduce algorithms."""

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.errors import AgreedError
from hpcdist.mpi import machine
from hpcdist.mpi.cvars import Control, setting
from hpcdist.sweep import library
from hpcdist.sweep.measure import Bench, Point, SamplingBudget, distinct
from hpcdist.sweep.record import FIXED, LIBRARY

pytestmark = pytest.mark.mpi

WORLD = MPI.COMM_WORLD
OPEN_MPI = "Open MPI" in MPI.Get_library_version()
KNOWN = (
    {"auto", "basic_linear", "nonoverlapping", "recursive_doubling", "ring", "segmented_ring", "rabenseifner"}
    if OPEN_MPI
    else {"auto", "nb", "smp", "recursive_doubling", "reduce_scatter_allgather", "tree", "recexch", "ring"}
)
VARIABLES = (
    ("coll_tuned_use_dynamic_rules", "coll_tuned_priority", "coll_tuned_allreduce_algorithm",
     "coll_tuned_allreduce_algorithm_segmentsize")
    if OPEN_MPI
    else ("MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM", "MPIR_CVAR_ALLREDUCE_DEVICE_COLLECTIVE")
)  # fmt: skip
POINT = Point(64 * WORLD.size, np.dtype("float64"), "sum")


@pytest.fixture
def fixed():
    found = library.find(WORLD)
    yield found
    found.close()


def variables():
    return [Control(name).value for name in VARIABLES]


def ring_sum():
    """Return both ring-order sums of the inputs of `result`: chunk c starts at rank c or at rank c + 1."""
    numbers = [np.random.default_rng(rank).standard_normal(64 * WORLD.size) for rank in range(WORLD.size)]
    sums = []
    for first in (0, 1):
        parts = []
        for c in range(WORLD.size):
            total = np.zeros(64)
            for turn in range(WORLD.size):
                total = numbers[(c + first + turn) % WORLD.size][64 * c : 64 * (c + 1)] + total * (turn > 0)
            parts.append(total)
        sums.append(np.concatenate(parts).tobytes())
    return sums


def result(forced):
    """Return the bytes of an all-reduce result, whose rounding reveals the reduction order."""
    numbers = np.random.default_rng(WORLD.rank).standard_normal(64 * WORLD.size)
    with forced.chosen():
        forced.comm.Allreduce(MPI.IN_PLACE, numbers)
    return numbers.tobytes()


def test_algorithm_names_come_from_the_library(fixed):
    assert {FIXED + name for name in KNOWN} <= set(fixed.names)
    assert not {FIXED + "ignore", FIXED + "ccl"} & set(fixed.names)


def test_forced_ring_reduces_in_ring_order(fixed):
    assert result(fixed.forced(FIXED + "ring")) in ring_sum()
    if WORLD.size > 3:
        assert result(fixed.forced(FIXED + "recursive_doubling")) not in ring_sum()


def test_control_variables_are_restored_after_each_call(fixed):
    before = variables()
    kept = [fixed.forced(name) for name in fixed.names]
    for forced in kept:
        result(forced)
        assert variables() == before


def test_control_variables_are_restored_after_an_error():
    control = Control(VARIABLES[0])
    before = control.value

    def fail():
        with setting({control: 1 - before}):
            assert control.value == 1 - before
            raise KeyError

    with pytest.raises(KeyError):
        fail()
    assert control.value == before


def test_unknown_control_variable_is_named_in_the_error():
    with pytest.raises(LookupError, match="no control variable no_such_thing"):
        Control("no_such_thing")


@pytest.mark.extra_ranks(1, 2, 5, 8)
def test_every_algorithm_and_segment_size_is_validated_and_timed(fixed):
    names = [LIBRARY, *fixed.names]
    with Bench(WORLD, POINT, names, (64, 256), library=fixed) as bench:
        bench.warm_up(SamplingBudget(samples=3, iterations=2), bench.cases)
        bench.check()
        for _ in bench.rounds(bench.cases):
            pass
        assert {case.algorithm: str(case.bad) for case in bench.cases if case.bad} == {}
        assert {case.algorithm for case in bench.cases} == set(names)
        assert all((bench.seconds(case) > 0).all() for case in bench.cases)
        segments = {case.segment_nbytes for case in bench.cases if case.algorithm == FIXED + "segmented_ring"}
        assert segments == ({64, 256} if OPEN_MPI else set())
        assert len(bench.cases) == 2 * (len(names) + OPEN_MPI)


def test_bench_runs_the_named_algorithm(fixed):
    with Bench(WORLD, POINT, [FIXED + "ring"], library=fixed, placements=("in_place",)) as bench:
        (case,) = bench.cases
        bench.target[:] = np.random.default_rng(WORLD.rank).standard_normal(64 * WORLD.size)
        with case.chosen():
            case.call()
        assert bench.target.tobytes() in ring_sum()


def test_active_tuning_file_is_rejected_on_all_ranks(monkeypatch):
    monkeypatch.setattr(Control, "text", "/some/rules.conf")
    monkeypatch.setenv("MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE", "/some/rules.conf")
    needed = {Control("coll_tuned_use_dynamic_rules"): 1} if OPEN_MPI else {}
    with setting(needed), pytest.raises(AgreedError, match=r"/some/rules.conf is active"):
        library.find(WORLD)


@pytest.mark.skipif(not OPEN_MPI, reason="only Open MPI has a switch beside the file")
def test_inactive_tuning_file_is_ignored(monkeypatch):
    monkeypatch.setattr(Control, "text", "/some/rules.conf")
    library.find(WORLD).close()


@pytest.mark.mpi(min_size=3)
def test_library_that_ignores_the_forced_algorithm_is_detected(monkeypatch):
    monkeypatch.setattr(Control, "value", property(lambda self: 0, lambda self, value: None))
    with pytest.raises(AgreedError, match="the MPI library ignores the forced all-reduce algorithm"):
        library.find(WORLD)


def test_missing_control_variable_raises_on_all_ranks(monkeypatch):
    real = Control.__init__

    def lacks(self, name):
        real(self, name if WORLD.rank else "lost")

    monkeypatch.setattr(Control, "__init__", lacks)
    with pytest.raises(AgreedError, match=r"rank 0: --library-algorithms: .* no control variable lost"):
        library.find(WORLD)


def test_segment_sizes_that_do_not_split_the_message_are_deduplicated():
    assert distinct((64, 256, 0), 32) == [64]
    assert distinct((64, 256, 0), 128) == [64, 256]
    assert distinct((64, 256, 0), 1024) == [64, 256, 0]
    assert distinct((0, 64), 1024) == [0, 64]
    assert distinct((None,), 8) == [None]


def test_close_frees_the_communicators():
    found = library.find(WORLD)
    found.forced("ring")
    made = list(getattr(found, "made", {}).values())
    assert bool(made) == OPEN_MPI  # MPICH needs none
    found.close()
    assert all(comm == MPI.COMM_NULL for comm in made)
    WORLD.Barrier()


def test_every_call_runs_inside_the_algorithm_selection_context(fixed):
    entered = []

    class Chosen:
        def __enter__(self):
            entered.append("in")

        def __exit__(self, *exception):
            entered.append("out")

    with Bench(WORLD, POINT, [FIXED + "ring"], library=fixed, placements=("in_place",)) as bench:
        (case,) = bench.cases
        real, case.chosen = case.call, Chosen
        case.call = lambda: (entered.append("call"), real())
        bench.check()
        bench.warm_up(SamplingBudget(samples=2, iterations=2, warmup=2), bench.cases)
        for _ in bench.rounds(bench.cases):
            pass
    assert entered.count("call") > 3
    last = "out"
    for event in entered:
        assert event != "call" or last == "in"
        last = last if event == "call" else event


@pytest.mark.parametrize("spare", [-1, 0, 1])
def test_node_is_oversubscribed_only_with_more_ranks_than_cores(comm, monkeypatch, spare):
    monkeypatch.setattr("os.sched_getaffinity", lambda process: {*range(comm.size + spare)})
    assert machine.describe(comm, [0] * comm.size)["oversubscribed"] == (spare < 0)
