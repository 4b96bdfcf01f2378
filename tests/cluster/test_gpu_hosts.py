"""GPU collectives between two virtual hosts with two emulated GPUs each. `make cupy-soak` runs this."""

from pathlib import Path

import cuda_emulation
import pytest
from test_cluster import MISSING, NAME, hpcdist

pytestmark = [
    pytest.mark.soak,
    cuda_emulation.only,
    pytest.mark.skipif(MISSING is not None, reason=str(MISSING)),
    pytest.mark.limit(1200),
]

TESTS = Path(__file__).parents[1] / "gpu" / "test_blocking_calls.py"


@pytest.mark.parametrize("is_aware", [False, True], ids=["staged", "aware"])
def test_every_dtype_and_collective_is_right_across_hosts(monkeypatch, is_aware):
    monkeypatch.setenv("EMULATED_GPUS", "2")
    monkeypatch.setenv("EMULATED_CUDA_AWARE_MPI", str(int(is_aware)))
    hpcdist("up", "--hosts", "2", "--rate", "1gbit", name=(name := f"{NAME}-gpu"))
    try:
        options = ["-q", "--color=no", "-p", "no:cacheprovider", "--with-mpi", "-k", "matches_the_host", str(TESTS)]
        done = hpcdist("run", "-n", "4", "--", "python", "-m", "pytest", *options, name=name, timeout=1100)
    finally:
        hpcdist("down", name=name)
    assert "17 passed" in done.stdout
