"""Fixtures and hooks for multi-rank tests with NumPy buffers."""

import sys

import pytest
from support.memories import HostMemory
from support.ranks import comm, pytest_collection_finish, pytest_runtest_makereport
from support.train_folders import shared

__all__ = ["comm", "pytest_collection_finish", "pytest_runtest_makereport", "shared"]


@pytest.fixture
def lose_compiled_code(monkeypatch):
    """Return a function that simulates an installation without the C engine."""

    def lose(patch=monkeypatch):
        patch.setitem(sys.modules, "hpcdist.kernels._engine", None)

    return lose


@pytest.fixture
def memory():
    """Return the memory kind in which the shared test cases allocate their buffers."""
    return HostMemory()
