"""The backend benchmark's comparison of two backends, which needs no PyTorch."""

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.errors import AgreedError
from hpcdist.tools.bench import backend


def compare(result):
    cases = {backend.GLOO: lambda: np.ones(4), backend.OURS: lambda: np.full(4, result)}
    return backend.compare(MPI.COMM_SELF, "sum", cases, rounds=1, calls=10)


def test_results_may_differ_by_rounding_and_times_are_per_call(monkeypatch):
    monkeypatch.setattr(backend, "paired", lambda *_, **__: {"Gloo": np.array([0.04]), "hpcdist": np.array([0.01])})
    row = compare(1.00001)
    assert [row[column]["median"] for column in ("Gloo", "hpcdist", "ratio")] == pytest.approx([4, 1, 0.25])


@pytest.mark.parametrize("result", [1.01, np.nan])
def test_a_wrong_result_fails_the_benchmark(result):
    with pytest.raises(AgreedError, match="sum: the result's checksum is"):
        compare(result)
