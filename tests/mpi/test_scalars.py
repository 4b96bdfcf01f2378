"""`allreduce` returns the result for a scalar, and the calls that cannot do so name the remedy."""

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist.kernels.reduce import HOST_DTYPES

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
IS_LAST = COMM.rank == COMM.size - 1


@pytest.mark.parametrize("kind", [bool, int, float, complex, *(dtype.type for dtype in HOST_DTYPES.values())])
def test_a_scalar_gives_the_result_or_the_error_of_an_array(kind):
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


@pytest.mark.mpi(min_size=2)
def test_an_int_among_floats_is_refused_on_all_ranks():
    assert hpcdist.allreduce(COMM, 1) == COMM.size
    assert hpcdist.allreduce(COMM, 0.0 if IS_LAST else np.float64(1)) == COMM.size - 1
    with pytest.raises(hpcdist.ArgumentError, match=r"int64.*float\(value\)"):
        hpcdist.allreduce(COMM, 0 if IS_LAST else 1.5)


def test_an_int_beyond_64_bits_is_refused_on_all_ranks():
    with pytest.raises(hpcdist.ArgumentError, match="supported are"):
        hpcdist.allreduce(COMM, 1 << 70 if IS_LAST else 1)


@pytest.mark.parametrize("value", [1.0, np.float32(1), HOST_DTYPES["bfloat16"].type(1)])
@pytest.mark.parametrize(
    "call",
    [
        hpcdist.plan,
        hpcdist.reduce,
        hpcdist.reduce_scatter,
        hpcdist.allgather,
        lambda comm, value: hpcdist.bcast(comm, np.array(value), out=value),
        lambda comm, value: hpcdist.allreduce(comm, value, out=value),
        lambda comm, value: hpcdist.allreduce(comm, {"loss": value}),
    ],
)
def test_a_scalar_cannot_receive_a_result(call, value):
    with pytest.raises(hpcdist.ArgumentError, match=r"not a scalar; pass numpy\.array"):
        call(COMM, value)


def test_a_numpy_scalar_can_be_sent():
    assert hpcdist.allgather(COMM, np.float64(COMM.rank), out=np.empty(COMM.size)).tolist() == [*range(COMM.size)]
