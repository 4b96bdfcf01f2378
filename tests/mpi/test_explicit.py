"""The textbook algorithms on NumPy arrays."""

import numpy as np
import pytest
from mpi4py import MPI
from support.explicit_cases import *  # noqa: F403
from support.explicit_cases import COMM, assert_same_bits_as_the_engine, with_largest_count
from support.timelines import assert_messages_of_schedule, recording

from hpcdist import ArgumentError, explicit
from hpcdist.device.host import Host
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.mpi.partners import partners_of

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


@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_a_pending_receive_of_the_program_takes_no_message(algorithm):
    comm = COMM.Dup()
    halo = np.zeros(4)
    request = comm.Irecv(halo, MPI.ANY_SOURCE, MPI.ANY_TAG)
    buffer = np.ones(8)
    for phase in explicit.ALGORITHMS[algorithm]:
        phase(comm, buffer)
    explicit.allreduce(comm, buffer, algorithm)
    comm.Send(np.full(4, 7.0), (comm.rank + 1) % comm.size)
    request.Wait()
    comm.Free()
    assert (buffer == COMM.size**2).all()
    assert (halo == 7).all()


@pytest.mark.mpi(min_size=2)
def test_the_private_duplicate_is_made_once_and_freed_with_its_communicator():
    comm = COMM.Dup()
    explicit.allreduce(comm, np.ones(4))
    duplicate = partners_of(comm).private(comm)
    explicit.allreduce(MPI.Intracomm(comm), np.ones(4))
    assert partners_of(comm).private(comm) is duplicate
    comm.Free()
    assert duplicate == MPI.COMM_NULL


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


@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
@pytest.mark.parametrize("dtype", ["bfloat16", "float32", "complex128", "clongdouble"])
def test_pieces_match_if_only_some_ranks_send_bytes(algorithm, dtype, monkeypatch):
    values = (np.arange(3001) % 7).astype(HOST_DTYPES.get(dtype, dtype))
    offset = COMM.rank % 2  # an unaligned array is sent as bytes
    buffer = np.empty(values.nbytes + offset, np.uint8)[offset:].view(values.dtype)
    buffer[:] = values
    explicit.allreduce(with_largest_count(COMM, 1001, monkeypatch), buffer, algorithm)
    assert (buffer == COMM.size * values).all()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_the_timeline_shows_the_pieces_as_one_message(algorithm, monkeypatch):
    scatter_reduce, all_gather = explicit.ALGORITHMS[algorithm]
    buffer = np.ones(3001, np.float32)
    with recording(COMM) as (comm, timeline):
        limited = with_largest_count(comm, 100, monkeypatch)
        scatter_reduce(limited, buffer)
        all_gather(limited, buffer)
        assert_messages_of_schedule(timeline(), algorithm, buffer.size, has_steps=algorithm == "ring")


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("dtype", "other"), [("f8", "int64"), ("f2", "bfloat16")])
def test_a_phase_refuses_a_message_of_another_dtype(dtype, other):
    pair = COMM.Split(COMM.rank < 2)
    if COMM.rank < 2:
        with pytest.raises(ArgumentError, match=f"must pass the same dtype, but .*rank 1 has {other}"):
            explicit.ring_scatter_reduce(pair, np.ones(4, other if COMM.rank else dtype))
    pair.Free()
