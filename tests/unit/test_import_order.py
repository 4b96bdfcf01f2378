"""MPI must be loaded before HDF5; otherwise a parallel HDF5 loads the MPI it was built with as a second library."""

import re
from importlib.util import find_spec

import pytest
from support.commands import python_output
from support.pages import ROOT

SHOW = "import sys; print([name for name in sys.modules if name in ('mpi4py.MPI', 'h5py')])"


def loaded(*modules):
    """Import the modules in a new process and return the order in which mpi4py.MPI and h5py were loaded."""
    program = "\n".join([f"import {module}" for module in modules] + [SHOW])
    return python_output(program).strip()


@pytest.mark.sampled
@pytest.mark.parametrize(
    "modules",
    [
        ("hpcdist.cli.main", "hpcdist.train.command", "hpcdist.train.run"),  # as `hpcdist train` does
        ("hpcdist.train.step.trainer",),
        ("hpcdist.checkpoint", "hpcdist.checkpoint.store"),
        ("hpcdist.checkpoint", "hpcdist.checkpoint.restoring"),
        ("hpcdist.checkpoint.collective",),
    ],
    ids=lambda modules: modules[-1],
)
def test_modules_that_use_hdf5_load_mpi_first(modules):
    assert loaded(*modules) == "['mpi4py.MPI', 'h5py']"


def test_check_detects_hdf5_loaded_before_mpi():
    assert loaded("h5py", "mpi4py.MPI") == "['h5py', 'mpi4py.MPI']"


def test_the_public_modules_need_only_import_hpcdist():
    names = re.findall(r"^\| `(hpcdist\.[\w.]+)` \|", (ROOT / "docs/limitations.md").read_text(), re.MULTILINE)
    names = [name for name in names if find_spec("torch") or "adapters" not in name]
    assert (
        python_output(f"import hpcdist; print(*(module.__name__ for module in [{', '.join(names)}]))").split() == names
    )
