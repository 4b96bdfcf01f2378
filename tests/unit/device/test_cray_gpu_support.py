"""Cray MPICH has no mpirun for the probe, but guarantees its GPU support."""

import os

import pytest
from mpi4py import MPI

from hpcdist.device import cuda_aware
from hpcdist.tools.doctor import aware

CRAY = "MPI VERSION    : CRAY MPICH version 8.1.28.29 (ANL base 3.4a2)"


@pytest.mark.parametrize(
    ("version", "enabled", "expected"), [(CRAY, "1", True), (CRAY, "0", None), ("MPICH Version: 4.3", "1", None)]
)
def test_only_crays_own_library_is_trusted(version, enabled, expected, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("MPICH_GPU_SUPPORT_ENABLED", enabled)
    monkeypatch.setattr(MPI, "Get_library_version", lambda: version)
    monkeypatch.setattr(aware, "run_collectives", lambda *_: {})
    assert cuda_aware.known("", os.environ, "allreduce").aware is expected
    assert aware.cached_collectives().get("allreduce") is expected
    cuda_aware.remember("", os.environ, False, "allreduce")
    assert cuda_aware.known("", os.environ, "allreduce").aware is False
