"""x"""

from pathlib import Path

import pytest
from mpi4py import MPI

WORLD = MPI.COMM_WORLD


@pytest.fixture
def folder(tmp_path):
    """Return a temporary directory shared by all ranks."""
    return Path(WORLD.bcast(str(tmp_path)))


def after(case, last_rank_does):
    """Make the last rank call `last_rank_does` after each call of the case."""
    real = case.call

    def call():
        real()
        if WORLD.rank == WORLD.size - 1:
            last_rank_does()

    case.call = call
