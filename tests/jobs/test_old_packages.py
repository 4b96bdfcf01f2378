"""A package that is too old gets one line at each entry. The tests change only its version number."""

import re
import sys

import pytest
from support.commands import run_in
from support.pages import ROOT

from hpcdist._version import OLDEST

CLI = "from hpcdist.cli.main import main; main({!r}.split())".format


def run(folder, name, version, program):
    if name in ("cupy", "torch"):
        (folder / name).mkdir()
        (folder / name / "__init__.py").touch()
    script = f"import {name}; {name}.__version__ = {version!r}; import hpcdist; {program}"
    return run_in(folder, sys.executable, "-c", script)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "version", "program"),
    [
        ("numpy", "1.24.4", "hpcdist.allreduce"),
        ("numpy", "1.24.4", CLI("train")),
        ("mpi4py", "3.1.6", "hpcdist.wrap"),
        ("mpi4py", "3.1.6", CLI("doctor")),
        ("h5py", "3.9.0", CLI("checkpoint list .")),
        ("cupy", "12.3.0", "from hpcdist.device import current_gpu; current_gpu()"),
        ("torch", "2.1.2+cpu", "hpcdist.Run('run')"),
        ("torch", "2.1.2+cpu", "import hpcdist.adapters.torch"),
    ],
)
def test_an_old_package_is_refused_in_one_line(tmp_path, name, version, program):
    code, output = run(tmp_path, name, version, program)
    (line,) = output.splitlines()
    assert code == 1
    assert f"hpcdist needs {name} {OLDEST[name]} or later, but found {version} in /" in line


def test_pytorch_2_4_only_gets_a_warning(tmp_path):
    code, output = run(tmp_path, "torch", "2.4.1", "import hpcdist.adapters")
    assert code == 0
    assert output.startswith("warning: hpcdist needs torch 2.5 or later")


@pytest.mark.long
def test_an_old_package_on_one_rank_ends_the_job(tmp_path):
    script = "from mpi4py import MPI; import h5py, hpcdist; hpcdist.barrier(MPI.COMM_WORLD)\n"
    script += "if MPI.COMM_WORLD.rank: h5py.__version__ = '3.9.0'\n"
    script += "hpcdist.Run('run')"
    code, output = run_in(tmp_path, sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", "python", "-c", script)
    assert code == 1
    assert "hpcdist needs h5py 3.11 or later" in output
    assert "Traceback" not in output


@pytest.mark.parametrize("name", ["numpy", "mpi4py", "h5py", "cupy"])
def test_pip_has_the_same_bounds(name):
    assert set(re.findall(rf"^ +{name}\S*>=(\S+)", (ROOT / "setup.cfg").read_text(), re.MULTILINE)) == {OLDEST[name]}
