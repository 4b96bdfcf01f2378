import os
import shutil

import pytest
from released import RELEASES


def pytest_configure():
    os.environ.setdefault("OMPI_MCA_btl", "^ofi")  # as `hpcdist run` does; MPI_Init otherwise sleeps for a second


@pytest.fixture
def stored(tmp_path, monkeypatch):
    """Return a function that copies a release's files into the working directory, where their relative paths hold."""

    def copy(release):
        shutil.copytree(RELEASES / release, tmp_path, dirs_exist_ok=True)
        monkeypatch.chdir(tmp_path)
        return tmp_path

    return copy
