"""The transport and the buffer helpers that the tests of the GPU executors share."""

import os
import weakref

import gpus
import pytest
from mpi4py import MPI

from hpcdist.collectives.run.bind import allocate_scratch
from hpcdist.collectives.run.gpu.graph import DeviceGraph
from hpcdist.collectives.run.gpu.reference import PythonRun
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


@pytest.fixture(params=["compiled", "python"])
def executor(request, monkeypatch):
    """Force each interpreter in turn."""
    monkeypatch.setenv("HPCDIST_GPU_EXECUTOR", request.param)
    return request.param


@pytest.fixture
def transport(executor):
    """Yield the transport of a communicator that no other test uses."""
    comm = COMM.Dup()
    yield transport_of(comm)
    comm.Free()


def device_run(program, transport, buffer, source=None, copy_from=None, op="sum", tag=0, inbox=None, peers=()):
    """Bind a program to device arrays with the forced interpreter, or else with the one in Python. Collective."""
    interpreter = PythonRun
    if os.environ.get("HPCDIST_GPU_EXECUTOR") == "compiled":
        from hpcdist.collectives.run.gpu.compiled import CompiledRun as interpreter
    graph = DeviceGraph(program, peers, copies_input=copy_from is not None)
    if inbox is None:
        inbox = allocate_scratch(program, buffer.dtype, DEVICE)
    run = interpreter(graph, transport, tag, DEVICE, op, (buffer, copy_from if source is None else source, inbox, None))
    run.connect()
    run.scratch = weakref.ref(inbox)
    return run


def fill(buffer, values, late=0.0):
    """Write `values` into a device buffer, after a kernel that takes `late` seconds."""
    if late:
        gpus.slow(DEVICE.current(), late)
    buffer[...] = gpus.put(values)


def ops_of(dtype):
    """Return the operations that a program supports for `dtype`. Integer averages are built from sums."""
    return [op for op in OPS if op != "avg" or DTYPES[dtype].kind != "i"]
