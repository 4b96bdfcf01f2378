"""The checkpoint benchmark on one rank: what it writes, its percentages, and its check of the restored state."""

import os

import pytest
from mpi4py import MPI

from hpcdist.errors import AgreedError
from hpcdist.tools.bench import checkpoints

MIB = 1 << 20


@pytest.fixture
def measure(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sync", lambda: None)  # it would wait for the files of all other tests
    return lambda: [row for row in checkpoints.rows(MPI.COMM_SELF, [MIB], 1, tmp_path, False) if "operation" in row]


def test_each_method_writes_the_whole_state_and_is_compared_with_plain_files(tmp_path, measure):
    save, background, _, blocking = measure()
    assert save["hpcdist's throughput"]["median"] == pytest.approx(
        100 * save["plain files"]["median"] / save["hpcdist"]["median"]
    )
    assert blocking["hpcdist"]["median"] <= background["hpcdist"]["median"]
    assert (tmp_path / "plain files" / checkpoints.STEP / "0").stat().st_size == MIB
    assert sum(path.stat().st_size for path in tmp_path.glob("hpcdist save/step-*/*")) >= MIB


def test_a_wrong_restore_fails_the_benchmark(measure, monkeypatch):
    monkeypatch.setattr(checkpoints._Hpcdist, "restore", lambda *_: None)
    with pytest.raises(AgreedError, match="the restored state differs from that of the hpcdist save"):
        measure()
