"""Fixtures for tests with GPU buffers on one or more ranks. The tests are skipped if no GPU is available."""

import os

import pytest
from memories import on_path
from ranks import comm, pytest_collection_finish, pytest_configure, pytest_runtest_makereport

from hpcdist.device import cuda_aware, paths
from hpcdist.device.kinds import by_name
from hpcdist.mpi.library import libraries

__all__ = ["comm", "pytest_collection_finish", "pytest_configure", "pytest_runtest_makereport"]


@pytest.fixture(scope="session")
def gpu():
    """Return this rank's GPU."""
    try:
        return by_name("cuda")
    except RuntimeError as error:
        pytest.skip(str(error))


@pytest.fixture(params=[paths.STAGED, paths.AWARE, paths.PEER])
def memory(request, gpu, monkeypatch):
    """Return the memory kind and transfer path that the shared test cases use for their buffers."""
    known = cuda_aware.known(next(iter(libraries()), ""), os.environ)
    if request.param == paths.AWARE and not known.aware:
        pytest.skip(f"it is not known that this MPI takes device memory: {known.source}")
    return on_path(gpu, request.param, from_stream_ordered_pool, monkeypatch)


def from_stream_ordered_pool(count, dtype):
    """Return an array that other processes cannot open through CUDA IPC."""
    import cupy

    with cupy.cuda.using_allocator(cupy.cuda.malloc_async):
        return cupy.zeros(count, dtype)
