"""`allreduce` returns the result for a scalar, and the calls that cannot do so name the remedy."""

import functools
from itertools import product

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist.collectives.call.blocking import BlockingCalls
from hpcdist.kernels.reduce import HOST_DTYPES, HOST_OPS

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
IS_LAST = COMM.rank == COMM.size - 1


@pytest.mark.parametrize("kind", [dtype.type for dtype in HOST_DTYPES.values()])
def test_a_numpy_scalar_gives_the_result_or_the_error_of_an_array(kind):
    value = kind(COMM.rank + 1)
    for op in ("sum", "max", "min", "prod", "avg", "band", "bor", "bxor", "land", "lor", "lxor", MPI.SUM):
        try:
            (expected,) = hpcdist.allreduce(COMM, np.array([value]), op)
        except hpcdist.ArgumentError:
            with pytest.raises(hpcdist.ArgumentError, match="is not supported for"):
                hpcdist.allreduce(COMM, value, op)
            continue
        result = hpcdist.allreduce(COMM, value, op)
        assert (type(result), result) == (kind, expected)
        out = np.array(kind(0))
        assert hpcdist.allreduce(COMM, value, op, out=out) is out
        assert out == hpcdist.allreduce(COMM, np.array(value), op) == expected
        assert value == kind(COMM.rank + 1)


def test_the_global_loss_is_the_mean_over_the_batch_also_with_empty_shares():
    losses = np.arange(9, dtype=np.float32)
    sampler = hpcdist.DistributedSampler(COMM, len(losses), 8, epochs=1)
    for indices in sampler:
        mean = hpcdist.allreduce(COMM, float(losses[indices].sum())) / sum(sampler.sizes)
        assert mean == np.concatenate(COMM.allgather(losses[indices])).mean()
    assert sum(sampler.sizes) == 1


NUMBERS = (
    False,
    True,
    0,
    1,
    -3,
    7,
    2**20,
    2**31,
    2**61,
    2**62,
    2**63 - 1,
    -(2**63),
    2**64 - 1,
    3**50,
    0.0,
    0.5,
    -6.0,
    2j,
)


@pytest.mark.parametrize("op", HOST_OPS)
def test_python_numbers_give_the_results_of_mpi4py(op):
    pairs = [*product(NUMBERS, repeat=2)]
    for number in np.random.default_rng(HOST_OPS.index(op)).choice(len(pairs), 30):
        for last, other in (pairs[number], pairs[number][:1] * 2):
            value = last if IS_LAST else other
            try:
                expected = _reduced([other] * (COMM.size - 1) + [last], op)
            except TypeError:
                with pytest.raises(hpcdist.ArgumentError, match="is not supported for"):
                    hpcdist.allreduce(COMM, value, op)
                continue
            result = hpcdist.allreduce(COMM, value, op)
            is_exact = isinstance(expected, int)
            assert result == (expected if is_exact else pytest.approx(expected, rel=1e-15)), (other, last)
            assert isinstance(result, int) == is_exact
            assert hpcdist.reduce(COMM, value, op, COMM.size - 1) == (result if IS_LAST else value)


def _reduced(numbers, op):
    if op == "avg":
        return sum(numbers) / len(numbers)
    return functools.reduce(getattr(MPI, op.upper()), numbers)


def test_counts_and_flags():
    assert hpcdist.allreduce(COMM, int(IS_LAST), "avg") == 1 / COMM.size
    assert hpcdist.allreduce(COMM, True) == COMM.allreduce(True) == COMM.size
    assert hpcdist.allreduce(COMM, 2**62) == COMM.allreduce(2**62)
    assert hpcdist.allreduce(COMM, IS_LAST, "lor") is True
    assert hpcdist.allreduce(COMM, np.float32(0.5) if IS_LAST else sum([])) == 0.5


def test_numbers_that_fit_need_no_exchange_of_objects(monkeypatch):
    monkeypatch.setattr(BlockingCalls, "exchange_numbers", None)
    for value, op in product((True, 1000, 0.5), ("sum", "avg", "max", "prod")):
        assert hpcdist.allreduce(COMM, value, op) == _reduced([value] * COMM.size, op)


def test_the_results_replace_the_numbers_in_a_dict_or_list():
    metrics = {"correct": int(IS_LAST), "seen": np.ones(2), "loss": 0.5}
    assert hpcdist.allreduce(COMM, metrics, "avg") is metrics
    assert (metrics["correct"], metrics["seen"].tolist(), metrics["loss"]) == (1 / COMM.size, [1, 1], 0.5)
    assert hpcdist.allreduce(COMM, [True, 2**63]) == [COMM.size, COMM.size * 2**63]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("last", "other", "message"),
    [
        ((1,), (np.ones(2),), "a scalar, but not on all ranks"),
        ((2**70,), ([1],), "a scalar, but not on all ranks"),
        (({"a": 1},), ({"b": 1},), "must match on all ranks"),
        ((2**70, "max"), (1, "min"), "do not make the same call"),
        ((2**70, "sum", "rung"), (1, "sum", "rung"), "no all-reduce algorithm called 'rung'"),
    ],
)
def test_calls_on_numbers_are_compared_and_validated(last, other, message):
    with pytest.raises(hpcdist.ArgumentError, match=message):
        hpcdist.allreduce(COMM, *(last if IS_LAST else other))


@pytest.mark.parametrize("value", [1.0, np.float32(1), HOST_DTYPES["bfloat16"].type(1)])
@pytest.mark.parametrize(
    "call",
    [
        hpcdist.plan,
        hpcdist.reduce_scatter,
        hpcdist.allgather,
        lambda comm, value: hpcdist.bcast(comm, np.array(value), out=value),
        lambda comm, value: hpcdist.allreduce(comm, value, out=value),
        lambda comm, value: hpcdist.allreduce(comm, (value,)),
    ],
)
def test_a_scalar_cannot_receive_a_result(call, value):
    with pytest.raises(hpcdist.ArgumentError, match=r"not a scalar; pass numpy\.array"):
        call(COMM, value)


def test_a_numpy_scalar_can_be_sent():
    assert hpcdist.allgather(COMM, np.float64(COMM.rank), out=np.empty(COMM.size)).tolist() == [*range(COMM.size)]
