"""Messages whose length does not fit in a C int. Outside the soak tests, the limit is lowered instead."""

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist import explicit
from hpcdist.checkpoint.spreading import spread_bytes
from hpcdist.mpi import large_messages
from hpcdist.transport.exchange import exchange_sparsely, exchanging
from hpcdist.transport.mailbox import Mailbox
from hpcdist.transport.mpi import transport_of
from hpcdist.util.backoff import wait_until

pytestmark = pytest.mark.mpi


@pytest.fixture(params=[3_000_001, pytest.param(2**31 + 5, marks=[pytest.mark.soak, pytest.mark.limit(300)])])
def array(request, monkeypatch):
    """An array whose bytes all differ from their neighbours'. Rank 0 sends it to the last rank."""
    if request.param < 2**31:
        monkeypatch.setattr(large_messages, "LARGEST_COUNT", 1_000_000)
    return np.resize(np.arange(1, 65522).astype(np.uint8), request.param)


@pytest.fixture
def comm():
    found = MPI.COMM_WORLD.Dup()
    yield found
    found.Free()


def test_mailbox(comm, array):
    mailbox = Mailbox(comm)
    if comm.rank == 0:
        mailbox.send(array, comm.size - 1, 7)
    if comm.rank == comm.size - 1:
        wait_until(lambda: mailbox.poll() or mailbox.has(7))
        assert np.array_equal(mailbox.take(7), array)
    mailbox.settle()


def test_sparse_exchange(comm, array):
    found = exchange_sparsely(comm, {comm.size - 1: array} if comm.rank == 0 else {}, 5)
    assert [*found] == [0] * (comm.rank == comm.size - 1)
    assert all(np.array_equal(each, array) for each in found.values())


def test_exchange(comm, array):
    sends = {comm.size - 1: array} if comm.rank == 0 else {}
    receives = {0: np.zeros_like(array)} if 0 < comm.rank == comm.size - 1 else {}
    with exchanging(transport_of(comm), sends, receives, 5):
        pass
    assert all(np.array_equal(each, array) for each in receives.values())


def test_checkpoint_piece(comm, array):
    piece = array if comm.rank == 0 else np.zeros_like(array)
    spread_bytes(comm, [(0, piece)], is_reading=lambda: True)
    assert np.array_equal(piece, array)


@pytest.mark.soak
@pytest.mark.limit(300)
def test_explicit_code(comm):
    """On 3 ranks, halving-doubling sends the whole buffer."""
    buffer = np.zeros(2**31 + 5, np.int8)
    buffer[[0, -1]] = 1
    explicit.allreduce(comm, buffer, "halving_doubling")
    assert (buffer[0], buffer[-1], np.count_nonzero(buffer)) == (comm.size, comm.size, 2)
