"""The recipe of docs/clusters.md keeps a centre's older packages, and hpcdist works on them.

`make test-site-stack` and `make site-stack-soak` install the stacks, in the folder HPCDIST_BUILD_TOOLS.
"""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.pages import ROOT, blocks

TOOLS = Path(os.environ.get("HPCDIST_BUILD_TOOLS", ""))
PACKAGES = "lib/python3.11/site-packages"
NO_SOURCES = (".*", "*.so", "*.egg-info", "__pycache__", "build", "demo", "dist", "site")
TWO_RANKS = "hpcdist run -n 2 --"
KEPT = ("numpy", "mpi4py", "h5py", "torch")

pytestmark = [pytest.mark.skipif(not TOOLS.name, reason="run by make test-site-stack"), pytest.mark.limit(1800)]


class Site:
    """A shell in which a stack is loaded, and hpcdist is installed by the recipe.

    With `is_module`, another Python gets the stack through PYTHONPATH, and installs a wheel instead of the source.
    """

    def __init__(self, folder, stack, extras="digits", is_module=False):
        self.folder = folder
        self.stack = TOOLS / stack
        self.environment = {key: value for key, value in os.environ.items() if not key.startswith(("PYTEST", "PYTHON"))}
        self.environment |= {"PATH": f"{self.stack}/bin:{os.defpath}", "HPCDIST_COMPILED": "1"}
        self.environment |= {"PIP_COMPILE": "0", "CFLAGS": "-g0"}  # these only save time
        shutil.copytree(ROOT, folder / "source", symlinks=True, ignore=shutil.ignore_patterns(*NO_SOURCES))
        package = "."
        if is_module:
            self.environment["PATH"] = f"{TOOLS}/oldest/bin:{self.environment['PATH']}"
            self.run("python3 -m pip wheel --no-deps ./source")
            (package,) = folder.glob("*.whl")
            self.environment["PYTHONPATH"] = str(self.stack / PACKAGES)
            self.environment["LD_LIBRARY_PATH"] = str(self.stack / "lib")
        _, recipe = next(blocks(ROOT / "docs/clusters.md", "sh"))
        assert "'.[digits]'" in recipe
        recipe = recipe.replace("'.[digits]'", f"'{package}[{extras}]'")
        self.run(f"module() {{ :; }}; sbatch() {{ :; }}; cd source\n{recipe}env -0 > ../environment")
        self.environment = dict(item.split("=", 1) for item in (folder / "environment").read_text().split("\0")[:-1])
        self.run("pip install pytest pytest-mpi")

    def run(self, script, status=0):
        """Run a script outside the source folder, check its exit status, and return its output."""
        command = ["bash", "-ec", script]
        process = subprocess.run(command, cwd=self.folder, env=self.environment, capture_output=True, text=True)
        assert process.returncode == status, process.stdout + process.stderr
        return process.stdout + process.stderr

    def run_tests(self, paths, keywords="", marks="not long and not soak", with_mpi=True):
        """Run tests of the other suites on the installed package."""
        command = f"python -m pytest -q -p no:cacheprovider -m '{marks}' -k '{keywords}' source/tests/{paths}"
        assert " passed" in self.run(f"{TWO_RANKS} {command} --with-mpi" if with_mpi else command)

    def doctor(self):
        """Return the doctor's findings by name."""
        self.run("hpcdist doctor --no-network --json doctor.json")
        report = json.loads((self.folder / "doctor.json").read_text())
        return {finding["name"]: finding for finding in report["findings"]}

    def check_packages(self):
        files = self.run(
            f"python -c 'import sys; [print(__import__(name).__file__) for name in sys.argv[1:]]' {' '.join(KEPT)}"
        )
        assert files.split() == [f"{self.stack}/{PACKAGES}/{name}/__init__.py" for name in KEPT]
        self.run("python -c 'import matplotlib.figure, ml_dtypes, numba, pyarrow.csv, sklearn'")
        findings = self.doctor()
        assert not findings.keys() & {*KEPT, "cupy", "site's MPI"}
        assert findings["compiled sums"]["level"] == "ok"
        assert "h5py 3.11.0, parallel" in findings["HDF5"]["found"]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return Site(tmp_path_factory.mktemp("site"), "site")


def test_the_sites_packages_are_kept(site):
    site.check_packages()


def test_the_tutorial_prints_what_it_shows(site):
    page = site.folder / "source/docs/tutorial.md"
    (advice,) = re.findall(r"Before PyTorch 2.9, write `(.*?)`", page.read_text())
    page.write_text(re.sub(r"(?m)^dist.init_process_group.*", advice, page.read_text()))
    site.run_tests("jobs/test_pages.py", "tutorial", marks="", with_mpi=False)


@pytest.mark.parametrize(
    ("algorithm", "layout"), [("ring", "single"), ("halving_doubling", "shards"), ("binary_blocks", "collective")]
)
def test_training_resumes_from_a_verified_checkpoint(site, algorithm, layout):
    train = f"hpcdist train --data digits --algorithm {algorithm} --checkpoint-layout {layout} --out {layout}"
    train += " --lr-schedule constant --shard-optimizer --resume auto"
    site.run(f"hpcdist run -n 3 -- {train} --epochs 2")
    site.run(f"hpcdist checkpoint verify {layout}/checkpoints")
    site.run(f"{TWO_RANKS} {train} --epochs 5")
    summary = json.loads((site.folder / layout / "summary.json").read_text())
    assert summary["steps"] > summary["resumed_from"] > 0
    assert summary["test_accuracy"] > 0.9


def test_the_algorithms_and_sgd_in_a_users_loop(site):
    site.run_tests("mpi/test_{explicit,own_loop,scalar_promotion}.py")


def test_a_sharded_optimizer_waits_for_all_weights_on_pytorch_2_5(site):
    (site.folder / "mine.py").write_text(
        "from torch import nn\ndef make(): return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))"
    )
    train = "hpcdist train --data digits --model mine.py:make --epochs 1 --shard-optimizer"
    output = site.run(f"HPCDIST_TOPOLOGY=node=1 {TWO_RANKS} {train}")
    assert "PyTorch 2.5.1 cannot count the tensors" in output


@pytest.mark.parametrize("arguments", ['init_method="mpi://"', "store=d.HashStore(), rank=0, world_size=1"])
def test_the_backend_refuses_pytorch_2_5_in_one_line(site, arguments):
    program = f'import torch.distributed as d; d.init_process_group("hpcdist", {arguments})'
    (line,) = site.run(f"python -c '{program}'", status=1).splitlines()
    assert "backend needs torch 2.9 or later, but found 2.5.1" in line


def test_the_doctor_reports_a_wheel_that_hides_parallel_h5py(site):
    site.run("pip install --no-deps h5py==3.12.1")
    try:
        finding = site.doctor()["h5py"]
    finally:
        site.run("pip uninstall --yes h5py")
    assert finding["level"] == "warn"
    assert f"hides 3.11.0 in {site.stack.resolve()}" in finding["found"]


@pytest.mark.soak
def test_run_and_parallel_hdf5_in_depth(site):
    # In PyTorch 2.5, FSDP2 needs a GPU, and the state dict of SWALR holds a function.
    unsupported = "fsdp or (other_numbers_of_ranks and lambda) or SWALR"
    site.run_tests("pytorch/mpi/test_{run_with_torch,state_dicts,distributed}.py", f"not ({unsupported})")
    without_open_mpi = "not ompio and not second_mpi_library"
    site.run_tests("builds/parallel_hdf5/test_mpio.py", without_open_mpi, with_mpi=False)


@pytest.mark.soak
def test_the_backend_on_pytorch_2_9_from_a_wheel_over_modules(tmp_path):
    site = Site(tmp_path, "site-backend", is_module=True)
    site.check_packages()
    site.run_tests("jobs/test_pages.py", "tutorial", marks="", with_mpi=False)
    # PyTorch 2.9 has no `sort_ranks`. Its pipelining sends 8 bytes into a tensor of 4, which also fails with Gloo.
    supported = "not test_subgroups_keep_the_order and not test_pipelining"
    site.run_tests("pytorch/mpi/test_{backend_*,compression_hook,late_weights}.py", supported)
    site.environment["HPCDIST_TEST_NODE_SIZE"] = "2"
    site.run_tests("pytorch/mpi/test_backend_calls.py", supported)


@pytest.mark.soak
def test_cupy_13_on_emulated_gpus(tmp_path):
    site = Site(tmp_path, "site", "digits,cuda13")
    site.run(f"pip install {os.environ['HPCDIST_CUDA_PINS']} 'Cython>=3.1,<3.2'")
    site.run("python source/tests/cuda_emulation/build.py")
    toolkit = tmp_path / "source/venv" / PACKAGES / "nvidia/cu13"
    site.environment |= {"CUDA_PATH": str(toolkit), "LD_LIBRARY_PATH": f"{toolkit}/lib", "EMULATED_CUDA_AWARE_MPI": "0"}
    assert site.run("python -c 'import cupy; print(cupy.__version__)'").startswith("13.")
    site.check_packages()
    site.run_tests("gpu/test_*.py", "not have_high_priority", "gpu_sample")
    output = site.run("hpcdist train --data digits --device cuda --precision bfloat16", status=1)
    assert "training in bfloat16 on a GPU needs cupy 14.0 or later" in output
    assert "Traceback" not in output
