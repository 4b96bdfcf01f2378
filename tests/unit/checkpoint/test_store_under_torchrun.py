"""`Store` explains what it needs in a PyTorch job that no MPI launcher has started."""

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.checkpoint import Store, committed


class ProcessGroup:
    pass


def test_process_group_is_refused_before_the_directory_is_claimed(tmp_path):
    with pytest.raises(TypeError, match=r"needs an mpi4py communicator .* got ProcessGroup"):
        Store(ProcessGroup(), tmp_path)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    ("comm", "workers", "warns"), [("COMM_WORLD", "2", True), ("COMM_WORLD", "1", False), ("COMM_SELF", "2", False)]
)
def test_worker_with_its_own_mpi_world_is_warned_and_can_save(tmp_path, monkeypatch, caplog, comm, workers, warns):
    monkeypatch.setenv("WORLD_SIZE", workers)
    with Store(getattr(MPI, comm), tmp_path) as store:
        assert ("as under torchrun" in caplog.text) == warns
        store.save(1, {"weights": np.ones(3)}, {})
    assert len(committed(tmp_path)) == 1
