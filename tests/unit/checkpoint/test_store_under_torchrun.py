"""`Store` explains what it needs in a PyTorch job that no MPI launcher has started."""

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.checkpoint import Store, committed
from hpcdist.errors import LaunchError


class ProcessGroup:
    pass


def test_process_group_is_refused_before_the_directory_is_claimed(tmp_path):
    with pytest.raises(TypeError, match=r"needs an mpi4py communicator .* got ProcessGroup"):
        Store(ProcessGroup(), tmp_path)
    assert not [*tmp_path.iterdir()]


def test_worker_with_its_own_mpi_world_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(LaunchError, match="COMM_SELF"):
        Store(MPI.COMM_WORLD, tmp_path)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(("comm", "workers"), [("COMM_WORLD", "1"), ("COMM_SELF", "2")])
def test_worker_that_works_alone_can_save(tmp_path, monkeypatch, comm, workers):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", workers)
    with Store(getattr(MPI, comm), tmp_path) as store:
        store.save(1, {"weights": np.ones(3)}, {})
    assert len(committed(tmp_path)) == 1
