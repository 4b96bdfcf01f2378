"""Collectives stay right when peer access is missing or loses data, and when the GPU is nearly full."""

import cuda_emulation
import gpus
import numpy as np
import pytest
from gpus import cupy
from mpi4py import MPI

import hpcdist
from hpcdist.collectives.call import device_calls
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.device.cuda import CudaAccelerator, CudaStream
from hpcdist.device.paths import AWARE, PEER, STAGED

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample]

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
HOSTS = len(set(MPI.COMM_WORLD.allgather(MPI.Get_processor_name())))
needs_peers = pytest.mark.skipif(HOSTS > 1, reason="needs all ranks on one node")


def planned_sum(comm):
    """Check an all-reduce, and return the path and its reason."""
    x = cupy.full(8, RANK + 1, np.float32)
    plan = hpcdist.plan(comm, x)
    plan()
    assert x.get().tolist() == [SIZE * (SIZE + 1) / 2] * 8
    plan.close()
    return plan.path, plan.why_path


@needs_peers
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("lost", ["everything", "writes", "copies"])
def test_peer_access_that_loses_data_on_one_rank_is_not_used(comm, monkeypatch, lost):
    opened, mapped = CudaAccelerator.opened, []

    def open_and_note(self, share, dtype):
        array = opened(self, share, dtype)
        mapped.append(gpus.put(np.zeros(array.size, dtype)) if lost == "everything" else array)
        return mapped[-1]

    def unless_remote(name, array_of):
        real = getattr(CudaStream, name)

        def method(self, *arguments):
            if not any(array_of(*arguments).data.mem is each.data.mem for each in mapped):
                real(self, *arguments)

        monkeypatch.setattr(CudaStream, name, method)

    if RANK == 1:
        monkeypatch.setattr(CudaAccelerator, "opened", open_and_note)
        if lost == "writes":
            unless_remote("combine", lambda op, targets, sources: targets[0])
        elif lost == "copies":
            unless_remote("copy", lambda target, source: target if isinstance(source, np.ndarray) else source)
    path, why = planned_sum(comm)
    assert path == STAGED
    assert "is lost" in why


@needs_peers
@pytest.mark.mpi(min_size=2)
@cuda_emulation.only
def test_peer_access_is_tested_once(comm):
    assert planned_sum(comm)[0] == PEER
    with cuda_emulation.counting() as counted:
        hpcdist.plan(comm, cupy.empty(8, np.float32)).close()
    assert not counted["bytes_to_host"]


@needs_peers
@pytest.mark.mpi(min_size=2)
def test_gpus_without_peer_access_may_use_a_cuda_aware_mpi(comm, monkeypatch):
    monkeypatch.setenv("HPCDIST_CUDA_AWARE", gpus.AWARENESS)
    if RANK == 1:
        monkeypatch.setattr(CudaAccelerator, "unreachable", lambda self, other: "no link")
    path, why = planned_sum(comm)
    assert path == (AWARE if gpus.IS_AWARE else STAGED)
    assert "no link" in why


@pytest.mark.parametrize("is_default", [True, False])
def test_unused_memory_of_the_callers_pool_is_taken_back(gpu, monkeypatch, is_default):
    pool, own = cupy.get_default_memory_pool() if is_default else cupy.cuda.MemoryPool(), gpu._pool

    class Full:
        free_bytes = own.free_bytes

        def malloc(self, nbytes):
            if pool.free_bytes() >= 1 << 24:
                raise cupy.cuda.memory.OutOfMemoryError(nbytes, 0)
            return own.malloc(nbytes)

    pool.free_all_blocks()
    pool.malloc(1 << 24)
    monkeypatch.setattr(gpu, "_pool", Full())
    with cupy.cuda.using_allocator(pool.malloc):
        assert gpu.empty(100, np.uint8).size == 100


@pytest.mark.parametrize("count", [256, 257, 1024, 1500])
def test_large_arrays_pass_through_a_bounded_workspace(comm, memory, monkeypatch, count):
    monkeypatch.setattr(device_calls, "LARGEST_PIECE", 1024)
    values = np.arange(2 * count, dtype=np.float32)
    x, out, total = cupy.asarray(values * (RANK + 1)), cupy.zeros(count, np.float32), SIZE * (SIZE + 1) / 2
    hpcdist.reduce(comm, x[:count], out=out if RANK == 0 else None)
    assert (out.get() == values[:count] * total * (RANK == 0)).all()
    hpcdist.allreduce(comm, x[::2])
    assert (x.get().reshape(-1, 2) == values.reshape(-1, 2) * [total, RANK + 1]).all()
    hpcdist.bcast(comm, x, root=SIZE - 1)
    assert (x.get().reshape(-1, 2) == values.reshape(-1, 2) * [total, SIZE]).all()
    assert calls_of(comm).on_device._workspace.data.size <= 1024
    if SIZE > 1:
        with pytest.raises(ValueError, match="count"):
            hpcdist.allreduce(comm, cupy.zeros(512 + 256 * RANK, np.float32))
