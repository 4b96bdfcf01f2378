"""Directory fixtures for training tests: `shared` for output, `cache` for the digits dataset."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from mpi4py import MPI


@contextmanager
def folder_of_all() -> Iterator[Path]:
    """Create a temporary directory that all ranks share."""
    holder = tempfile.TemporaryDirectory() if MPI.COMM_WORLD.rank == 0 else None
    yield Path(MPI.COMM_WORLD.bcast(holder.name if holder else None))
    MPI.COMM_WORLD.Barrier()
    if holder:
        holder.cleanup()


@pytest.fixture
def shared() -> Iterator[Path]:
    """Provide a new directory that all ranks share."""
    with folder_of_all() as folder:
        yield folder


@pytest.fixture(autouse=True, scope="module")
def cache() -> Iterator[None]:
    """Point the cache of the digits dataset to a directory that all ranks share."""
    with folder_of_all() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder))
        yield
