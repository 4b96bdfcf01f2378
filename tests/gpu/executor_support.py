"""The transport and the buffer helpers that the tests of the GPU executors share."""

import gpus
import pytest
from mpi4py import MPI

from hpcdist.device.paths import PEER
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.transport.mpi import transport_of

COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
LAST = SIZE - 1
DEVICE = gpus.GPU
COUNTS = sorted({0, 1, SIZE - 1, SIZE, SIZE + 1, 37, 101})
peer_only = pytest.mark.skipif(
    PEER not in gpus.PATHS, reason="the path peer is tested where MPI takes no device memory"
)


@pytest.fixture
def transport():
    """Yield the transport of a communicator that no other test uses."""
    comm = COMM.Dup()
    yield transport_of(comm)
    comm.Free()


def fill(buffer, values, late=0.0):
    """Write `values` into a device buffer, after a kernel that takes `late` seconds."""
    if late:
        gpus.slow(DEVICE.current(), late)
    buffer[...] = gpus.put(values)


def ops_of(dtype):
    """Return the operations that a program supports for `dtype`. Integer averages are built from sums."""
    return [op for op in OPS if op != "avg" or DTYPES[dtype].kind != "i"]
