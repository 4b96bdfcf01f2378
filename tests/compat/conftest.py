import os

import pytest
from support.released import copy_files


def pytest_configure():
    os.environ.setdefault("OMPI_MCA_btl", "^ofi")  # as `hpcdist run` does; MPI_Init otherwise sleeps for a second


@pytest.fixture
def stored(tmp_path, monkeypatch):
    """Return a function that copies a release's files into the working directory, where their relative paths hold."""
    return lambda release: copy_files(release, tmp_path, monkeypatch)
