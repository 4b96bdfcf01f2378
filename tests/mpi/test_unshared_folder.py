"""A checkpoint directory that the last rank's node does not see, because a relative path leads elsewhere there."""

import errno
import os
import socket
from pathlib import Path

import numpy as np
import pytest

from hpcdist.checkpoint import PerRank, Store, newest, read, visibility
from hpcdist.errors import AgreedError
from hpcdist.train.run import train

pytestmark = pytest.mark.mpi(min_size=2)
UNSEEN = f"is not visible on {socket.gethostname()}"


@pytest.fixture(autouse=True)
def root(comm, tmp_path, monkeypatch):
    folder = comm.bcast(tmp_path)
    own = folder / "other node" if comm.rank == comm.size - 1 else folder
    own.mkdir(exist_ok=True)
    monkeypatch.chdir(own)
    monkeypatch.setattr(visibility, "topology_of", lambda ranks: tuple(range(ranks.size)))
    monkeypatch.setattr(visibility, "PATIENCE", 0)
    monkeypatch.setattr(visibility, "_UNSHARED", set())
    yield folder
    comm.Barrier()


def test_folder_that_is_not_declared_local_is_refused_before_the_first_step(comm, root):
    with pytest.raises(AgreedError, match=f"{UNSEEN}.* local=True"):
        Store(comm, Path("saved"))
    with pytest.raises(AgreedError, match=f"{UNSEEN}.* --local-checkpoints"):
        train(comm, {"data": "digits", "epochs": 1, "out": "run"})
    assert not (root / "run/log.csv").exists()
    assert train(comm, {"data": "digits", "steps": 2, "out": "run", "local_checkpoints": True}).completed
    assert newest(root / "run/checkpoints")[0].step == 2


def test_local_folder_takes_replicated_state_and_refuses_per_rank_state(comm, root, caplog):
    with Store(comm, Path("saved"), writers=comm.size, local=True) as store:
        store.check_writers(lambda: {"w": np.arange(100)})
        store.save(1, {"w": np.arange(100)}, {})
        with pytest.raises(AgreedError, match=f"{UNSEEN}, but sharded and per-rank state"):
            store.save(2, {"w": PerRank(np.zeros(3))}, {})
    assert read(newest(root / "saved")[0])["w"].tolist() == [*range(100)]
    assert UNSEEN not in caplog.text


@pytest.mark.parametrize("setting", ["split", "shadow"])
def test_a_run_that_could_not_save_takes_no_step(comm, root, setting):
    with pytest.raises(AgreedError, match=f"{UNSEEN}, but"):
        train(comm, {"data": "digits", "epochs": 1, "out": "run", "local_checkpoints": True, setting: True})
    assert not (root / "run/log.csv").exists()


def fail_probe(monkeypatch, code):
    def touch(path):
        raise OSError(code, os.strerror(code), str(path))

    monkeypatch.setattr(Path, "touch", touch)


def test_probe_on_a_full_disk_only_warns(comm, root, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        fail_probe(patch, errno.ENOSPC)
        store = Store(comm, root / "saved")
    with store:
        store.save(1, {"w": np.arange(100)}, {})
    assert caplog.text.count("cannot check that all nodes see") == (comm.rank == 0)
    assert newest(root / "saved")[0].step == 1


def test_probe_that_fails_otherwise_raises_on_all_ranks(comm, root, monkeypatch):
    fail_probe(monkeypatch, errno.EROFS)
    with pytest.raises(AgreedError, match=os.strerror(errno.EROFS)):
        Store(comm, root / "saved")
