"""Fixtures for multi-rank tests with buffers on a simulated device.

GUARDED_AWARE=1 simulates a CUDA-aware MPI, which can read device memory. Otherwise such a read would crash.
"""

import guarded
import pytest
from memories import on_path
from ranks import comm, pytest_collection_finish, pytest_configure, pytest_runtest_makereport

from hpcdist.device.paths import AWARE, PEER, STAGED

__all__ = ["comm", "pytest_collection_finish", "pytest_configure", "pytest_runtest_makereport"]

DEVICE = guarded.install()


PATHS = [AWARE] if guarded.AWARE else [STAGED, PEER]


@pytest.fixture(params=PATHS)
def memory(request, monkeypatch):
    """Return the memory kind and transfer path that the shared test cases use for their buffers."""
    return on_path(DEVICE, request.param, guarded.pool_array, monkeypatch)
