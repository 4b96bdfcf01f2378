"""The textbook algorithms on NumPy arrays."""

import numpy as np
import pytest
from support.explicit_cases import *  # noqa: F403
from support.explicit_cases import COMM, assert_same_bits_as_the_engine

from hpcdist import ArgumentError, explicit
from hpcdist.device.host import Host

pytestmark = pytest.mark.mpi


@pytest.fixture
def device():
    return Host()


@pytest.mark.extra_ranks(6, 7, 9)
@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_the_bits_are_the_engines_on_up_to_this_many_ranks(device, algorithm):
    for size in range(1, COMM.size + 1):
        comm = COMM.Split(COMM.rank < size)
        if COMM.rank < size:
            assert_same_bits_as_the_engine(comm, device, algorithm, seed=COMM.size)
        comm.Free()


class OnlyMessages:
    """A communicator without collectives."""

    rank, size, Sendrecv, sendrecv = COMM.rank, COMM.size, COMM.Sendrecv, COMM.sendrecv


@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_allreduce_needs_only_point_to_point_calls(algorithm):
    buffer = np.ones((3, 4))
    assert explicit.allreduce(OnlyMessages, buffer, algorithm) is buffer
    assert (buffer == COMM.size).all()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("buffer", "algorithm", "message"),
    [
        (np.ones(5), "ring", "ring on 4 elements of float64; ring on 5 elements"),
        (np.ones(4, np.float32), "ring", "of float32; ring on 4 elements of float64"),
        (np.ones(4), "binary_blocks", "binary_blocks on 4"),
        (np.ones(4), "tree", "must be one of ring, halving_doubling, binary_blocks, got 'tree'"),
        (np.ones(8)[::2], "ring", "C-contiguous"),
        ([1.0] * 4, "ring", "got list"),
        (np.ones(4, object), "ring", "must hold numbers"),
    ],
)
def test_a_wrong_argument_on_one_rank_raises_on_all(buffer, algorithm, message):
    arguments = (buffer, algorithm) if COMM.rank == COMM.size - 1 else (np.ones(4), "ring")
    with pytest.raises(ArgumentError, match=message):
        explicit.allreduce(COMM, *arguments)
    assert explicit.allreduce(COMM, np.ones(1)) == COMM.size
