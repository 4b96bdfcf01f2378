"""Steps with several partners between nodes: their bits, and the same-call check that has them."""

from itertools import pairwise

import numpy as np
import pytest
from support.radix_cases import DTYPES_AND_OPS, called, on_nodes, planned, values_of

import hpcdist
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.call.size_classes import CallKind
from hpcdist.collectives.choose import radix
from hpcdist.collectives.choose.levels import nominal_model
from hpcdist.errors import ArgumentError
from hpcdist.kernels.extension import SWITCH
from hpcdist.schedule.segments import EAGER_MESSAGE
from hpcdist.schedule.unbound import Action

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.extra_ranks(4, 7)]
ENGINES = pytest.mark.parametrize("compiled", ["", "0"])


def thresholds(size):
    """Return the sizes in bytes at which a call on `size` nodes changes its way."""
    of_check = radix.scattering_limit(size), *(radix.crossover(size, nominal_model(nics, None)) for nics in (0, 1))
    return sorted({256, 8 << 10, radix.MAX_RIDING, EAGER_MESSAGE, 128 << 10, radix.MEDIUM, *of_check} - {0})


@pytest.mark.paired
@ENGINES
@pytest.mark.parametrize(("dtype", "op"), DTYPES_AND_OPS)
def test_small_arrays_have_the_bits_of_recursive_doubling(comm, monkeypatch, compiled, dtype, op):
    monkeypatch.setenv(SWITCH, compiled)
    on_nodes(comm)
    for count in (1, 37, 1000):
        values = values_of(comm.rank, count, dtype)
        expected = planned(comm, values, op, "recursive_doubling")
        for algorithm in ("auto", "recursive_multiplying", "recursive_multiplying:2", radix.WHOLE_ARRAYS):
            assert np.array_equal(planned(comm, values, op, algorithm, segment_nbytes=400), expected), algorithm
            assert np.array_equal(called(comm, values, op, algorithm), expected), algorithm


@pytest.mark.compiled
@pytest.mark.parametrize("count", [3, 5000, 70_000])
@pytest.mark.parametrize("op", ["sum", "avg"])
def test_the_leaders_of_nodes_keep_those_bits_too(comm, count, op):
    on_nodes(comm, per_node=2 if comm.size > 2 else 1)
    values = values_of(comm.rank, count, "float32")
    for family in ("shared:", "hierarchical:ring+") if comm.size > 2 else ():
        results = [planned(comm, values, op, family + name) for name in (radix.DOUBLING, radix.WHOLE_ARRAYS)]
        assert np.array_equal(*results), family


@pytest.mark.paired
@ENGINES
@pytest.mark.parametrize(("dtype", "op"), [*DTYPES_AND_OPS, ("int32", "avg")])
def test_a_call_with_several_partners_has_the_bits_of_its_plan(comm, monkeypatch, compiled, dtype, op):
    monkeypatch.setenv(SWITCH, compiled)
    on_nodes(comm)
    for count in (0, 1, comm.size + 1, 9001, 32768, 32769):
        values = values_of(comm.rank, count, dtype)
        for algorithm in (radix.QUARTERING, "circulant:4", "circulant:8"):
            assert np.array_equal(called(comm, values, op, algorithm), planned(comm, values, op, algorithm))


@pytest.mark.parametrize(("algorithm", "per_node"), [("auto", 1), ("auto", 2), (radix.QUARTERING, 1)])
@pytest.mark.parametrize(("dtype", "op"), [("int64", "sum"), ("complex128", "sum"), ("int8", "max"), ("int16", "avg")])
def test_calls_are_right_on_both_sides_of_each_threshold(comm, algorithm, per_node, dtype, op):
    on_nodes(comm, per_node)
    factor = {"sum": sum(range(comm.size + 1)), "max": comm.size, "avg": comm.size + 1}[op]
    for count in (size // np.dtype(dtype).itemsize + beyond for size in thresholds(comm.size) for beyond in (0, 1)):
        numbers = (np.arange(count) % 13).astype(dtype)
        own = numbers * (comm.rank + 1) * (2 if op == "avg" else 1)
        assert np.array_equal(hpcdist.allreduce(comm, own, op, algorithm=algorithm), numbers * factor), count


def test_the_check_carries_the_scatter_reduce(comm):
    on_nodes(comm)
    hpcdist.allreduce(comm, np.ones(16_000, np.float32))
    code = calls_of(comm).programs.get(CallKind("allreduce", np.dtype("float32"), "sum", "auto"), 16_000).program.code
    checks = [each for stage in code.stages for each in stage.instructions if each.action is Action.RECEIVE_CHECK]
    assert {bool(each.units) for each in checks} == {comm.size in (3, 4) or comm.size >= 8}
    assert len({each.step for each in checks}) == -(-(comm.size - 1).bit_length() // 2)


@pytest.mark.paired
@ENGINES
@pytest.mark.parametrize(("algorithm", "per_node"), [("auto", 1), ("auto", 2), (radix.QUARTERING, 1)])
def test_ranks_that_disagree_raise_one_error_and_write_nothing(comm, monkeypatch, compiled, algorithm, per_node):
    monkeypatch.setenv(SWITCH, compiled)
    on_nodes(comm, per_node)
    counts = [size // 4 + beyond for size in thresholds(comm.size) for beyond in (0, 1)]
    pairs = [*pairwise(counts), *pairwise(counts[::-1]), (counts[0], 1 << 15), (1 << 15, (1 << 15) - 1)]
    pairs += [(15_000, 14_999), (16_000, 15_999)]  # in one size class, whose check carries data
    for number, (usual, other) in enumerate(pairs):
        values = np.full(other if comm.rank == number % comm.size else usual, 3, np.float32)
        for out in (None, np.full_like(values, 3)):
            with pytest.raises(ArgumentError, match="do not make the same call") as raised:
                hpcdist.allreduce(comm, values, out=out, algorithm=algorithm)
            assert (values == 3).all()
            assert out is None or (out == 3).all()
            assert len(set(comm.allgather(str(raised.value)))) == 1
        assert (hpcdist.allreduce(comm, np.ones(usual, np.float32)) == comm.size).all()
