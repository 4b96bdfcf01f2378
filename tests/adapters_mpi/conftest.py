"""Fixtures for the PyTorch tests that run on every rank of one MPI job, which `make test-torch` starts."""

from importlib.util import find_spec

import pytest

collect_ignore_glob = [] if find_spec("torch") else ["*.py"]


@pytest.fixture(scope="session")
def world():
    import torch.distributed as dist

    dist.init_process_group("hpcdist", init_method="mpi://")
    yield dist.group.WORLD
    dist.destroy_process_group()


@pytest.fixture(scope="session")
def gloo(world):
    import torch.distributed as dist

    return dist.new_group(backend="gloo")


@pytest.fixture
def shared_folder(tmp_path):
    from mpi4py import MPI

    return MPI.COMM_WORLD.bcast(tmp_path)
