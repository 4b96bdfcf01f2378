"""Programs and commands that run in their own processes, on the emulation. Run these tests without a launcher."""

import json
import os
import shutil
import signal
import subprocess
import sys
from configparser import ConfigParser

import cuda_emulation
import pytest
from support.pages import ROOT

from hpcdist.device import cuda_aware
from hpcdist.tools.bench.gpu import ALGORITHMS
from hpcdist.tools.bench.kernels import KERNELS
from hpcdist.tools.doctor import aware

pytestmark = [cuda_emulation.only, pytest.mark.limit(900)]

HPCDIST = [sys.executable, "-m", "hpcdist"]
FIRST = """
import cuda_emulation, cupy, hpcdist
gpu = hpcdist.select_gpu()
from mpi4py import MPI
hpcdist.allreduce(MPI.COMM_WORLD, cupy.zeros(8, "f4"), algorithm="ring")
counted = cuda_emulation.counters()
if found := MPI.COMM_WORLD.gather((gpu, counted["contexts"], counted["kernels_loaded"])):
    print(found)
"""
LATE = """
import cupy, cuda_emulation
x, first, second = cupy.zeros(9, "f4"), cupy.cuda.Stream(non_blocking=True), cupy.cuda.Stream(non_blocking=True)
cupy.cuda.Device().synchronize()
with cuda_emulation.held(first), first:
    x.fill(1)
    print(x.get(second).max(), first.done)
second.wait_event(first.record())
print(x.get(second).max())
"""

NCCL_FAILS_ON_RANK_1 = """
import os
import hpcdist
hpcdist.select_gpu()
import cupy
from mpi4py import MPI
from hpcdist.collectives.run.library import nccl
nccl.FAILURE_PATIENCE = 0.5
os.environ["EMULATED_NCCL_BROKEN"] = str(MPI.COMM_WORLD.rank)
hpcdist.plan(MPI.COMM_WORLD, cupy.ones(4, "float32"), algorithm="nccl")
"""


def run(*command, **variables):
    environment = {**aware.singleton_environment(os.environ), "EMULATED_CUDA_AWARE_MPI": "0", **variables}
    folder = os.path.dirname(cuda_emulation.__path__[0])
    return subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, check=False)


def test_emulated_stream_shows_its_work_only_to_those_that_wait_for_it():
    assert run(sys.executable, "-c", LATE).stdout.split() == ["0.0", "False", "1.0"]


def test_a_job_ends_with_the_reason_if_nccl_starts_on_some_ranks_only():
    done = run(*HPCDIST, "run", "-n", "2", "--", sys.executable, "-c", NCCL_FAILS_ON_RANK_1)
    assert done.returncode == 1
    assert "NCCL did not start on rank 1 (NCCL_ERROR_SYSTEM_ERROR" in done.stderr


def test_first_allreduce_compiles_only_the_kernel_that_it_runs_and_touches_only_its_gpu():
    done = run(*HPCDIST, "run", "-n", "2", "--", sys.executable, "-c", FIRST)
    assert done.stdout.strip() == "[(0, 1, 1), (1, 2, 1)]", done.stderr


def test_host_crashes_on_emulated_device_memory():
    program = "import ctypes, cupy; x = cupy.empty(1); ctypes.string_at(x.data.ptr, 1)"
    assert run(sys.executable, "-c", program).returncode in (-signal.SIGSEGV, -signal.SIGBUS)
    assert run(sys.executable, "-c", program, EMULATED_CUDA_AWARE_MPI="1").returncode == 0


@pytest.mark.parametrize(
    ("program", "message"),
    [
        ("cupy.cuda.runtime.deviceGetLimit(0)", "cudaDeviceGetLimit is not emulated"),
        ("""cupy.RawKernel('extern "C" __global__ void f() { asm("brkpt;"); }', "f").kernel""", "not support `brkpt`"),
    ],
)
def test_what_is_not_emulated_is_a_loud_error(program, message):
    done = run(sys.executable, "-c", f"import cupy; {program}")
    assert done.returncode
    assert message in done.stdout + done.stderr


@pytest.mark.parametrize("is_aware", [False, True])
def test_doctor_finds_out_whether_mpi_is_cuda_aware(monkeypatch, tmp_path, is_aware):
    monkeypatch.setenv("EMULATED_CUDA_AWARE_MPI", str(int(is_aware)))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    verdict = aware.cached_probe()
    assert verdict.aware is is_aware
    assert "one process" not in verdict.how
    assert [*json.loads(cuda_aware.cache_file(os.environ).read_text()).values()] == [is_aware]
    assert not is_aware or aware.cached_collectives() == dict.fromkeys(cuda_aware.COLLECTIVES, True)


@pytest.mark.parametrize(
    ("launcher", "program"),
    [((), "import hpcdist; hpcdist.select_gpu()"), ((*HPCDIST, "run", "-n", "1", "--"), "import cupy")],
)
def test_kernels_are_cached_elsewhere_without_a_writable_home(tmp_path, launcher, program):
    (tmp_path / "home").touch()
    variables = {"HOME": str(tmp_path / "home"), "CUPY_CACHE_DIR": "", "XDG_CACHE_HOME": "", "TMPDIR": str(tmp_path)}
    done = run(*launcher, sys.executable, "-c", program, **variables)
    assert done.returncode == 0, done.stderr
    assert f"cached in {tmp_path}/hpcdist-cupy-" in done.stderr


def test_broken_cupy_is_neither_blamed_on_mpi_nor_cached(monkeypatch, tmp_path):
    monkeypatch.setenv("EMULATED_GPUS", "0")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    verdict = aware.cached_probe()
    assert verdict.aware is None
    assert "cudaErrorNoDevice" in verdict.how
    assert not cuda_aware.cache_file(os.environ).exists()


def test_the_doctor_fails_if_no_kernel_compiles(tmp_path):
    done = run(*HPCDIST, "doctor", EMULATED_CC="70", EMULATED_GPUS="1", XDG_CACHE_HOME=str(tmp_path))
    assert done.returncode == 1
    assert "cupy-cuda12x" in done.stdout


@pytest.mark.parametrize(("gpus", "assignment"), [("1", "share the only GPU"), ("2", "2 ranks with a GPU each")])
def test_gpu_report_runs_the_doctor_the_tests_and_a_sweep(tmp_path, gpus, assignment):
    out, options = tmp_path / "report.md", ["--max-bytes", "64KiB", "--tests", "gpu/test_gpu_codecs.py"]
    variables = {"EMULATED_GPUS": gpus, "XDG_CACHE_HOME": str(tmp_path), "FI_CXI_TOKEN": "secret"}
    done = run(*HPCDIST, "gpu-report", "--out", out, *options, **variables)
    report = out.read_text()
    assert done.returncode == 0, report
    assert "- Doctor: passed\n- Tests: passed\n- SGD examples: passed\n- Sweep: passed\n" in report
    assert "Python executor: passed\n- Sweep with copies before the sums on the peer path: passed\n" in report
    assert assignment in report
    assert "cupy-cuda13x" in report
    assert "secret" not in report


def test_the_tests_in_a_wheel_import_only_what_it_has(tmp_path):
    config = ConfigParser()
    config.read(ROOT / "setup.cfg")
    for folder, patterns in config["options.data_files"].items():
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        for pattern in patterns.split():
            for file in ROOT.glob(pattern):
                shutil.copy(file, tmp_path / folder)
    collect = [sys.executable, "-P", "-m", "pytest", "--collect-only", "-q", "--with-mpi", "-m", "gpu_sample"]
    done = run(*collect, tmp_path / "share/hpcdist/tests/gpu")
    assert done.returncode == 0, done.stdout
    assert "test_gpu_collectives.py::" in done.stdout


def benchmark_section(folder, name, *options, **variables):
    done = run(*HPCDIST, "bench", name, "--sizes", "4KiB", "--rounds", "1", "--out", folder, *options, **variables)
    assert done.returncode == 0, done.stderr
    (section,) = json.loads((folder / f"{name}.json").read_text())["sections"].values()
    return section


@pytest.mark.parametrize("gpus", ["1", "2"])
def test_gpu_benchmark_has_each_algorithm_and_path_or_the_reason_why_not(tmp_path, gpus):
    section = benchmark_section(tmp_path, "gpu", "--ranks", "2", HPCDIST_CUDA_AWARE="0", EMULATED_GPUS=gpus)
    expected = {(name, path) for name in ALGORITHMS for path in ("staged", "peer")} - {("shared", "staged")}
    expected.add(("MPI_Allreduce", "staged"))
    missing = {"path aware", "MPI_Allreduce, path aware"}
    if gpus == "1":
        missing.add("ncclAllReduce")
    else:
        expected.add(("ncclAllReduce", "nccl"))
    assert {(row["algorithm"], row["path"]) for row in section["rows"] if "time" in row} == expected
    assert {row["left out"] for row in section["rows"] if "time" not in row} == missing
    assert ("up to 2 ranks on each" in str(section["about"])) == (gpus == "1")


def test_kernel_benchmark_has_a_row_for_each_kernel(tmp_path):
    rows = benchmark_section(tmp_path, "kernels")["rows"]
    assert [row["kernel"] for row in rows] == [*KERNELS]
    for row in rows:
        time, bandwidth, copy = (row[column]["median"] for column in ("time", "bandwidth", "copy"))
        kernel = KERNELS[row["kernel"]]
        assert bandwidth * time * 1e3 == pytest.approx(4096 / kernel.itemsize * kernel.traffic)
        assert row["share of the copy"]["median"] == pytest.approx(100 * bandwidth / copy)
