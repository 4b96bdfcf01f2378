"""Tests that submit the GPU job scripts to a real Slurm, with CuPy on the CUDA emulation instead of GPUs."""

import csv
import json
import os
import re
import shlex
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil
import pytest
from centres import write_data
from cuda_emulation import aware_library
from support.own_allreduce import OWN
from support.waiting import eventually
from virtual_slurm import NAME, Slurm, hpcdist, up

from hpcdist import checkpoint
from hpcdist.algorithms.custom import EXPLICIT_MAIN, MAIN
from hpcdist.launch.ucx import SELECT_UCX
from hpcdist.sweep.collectives import COLLECTIVES, NCCL_CALLS, WITH_PHASES
from hpcdist.train.output.log import read

SCRIPTS = Path(__file__).parents[3] / "jobscripts"
CUPY_VENV = os.environ.get("HPCDIST_CUPY_VENV", "")
DONE = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")
SMALL = ["--algorithms", "ring", "--min-bytes", "4KiB", "--max-bytes", "16KiB", "--time-limit", "0.01"]
TRAIN_WITH_DOCTOR = ["--doctor", "hpcdist", "train"]
TRAIN = ["--model", "softmax", "--epochs", "1"]
FASHION = "/usr/share/datasets/fashion-mnist"
RESNET = [
    *("--model", f"{SCRIPTS}/torch_resnet20.py:model", "--data", FASHION),
    *("--steps", "20", "--batch", "128", "--warmup", "5", "--checkpoint-every", "5", "--bucket-bytes", "256KiB"),
]
SRUN = "srun -K --mpi=pmix --cpu-bind=cores"
# What shortens the README's sweep, and its training study.
FULL = "-b 64K -e 16M -f 256 --ranks 2,4,5,8", ""
BRIEF = "-b 1K -e 1K --ranks 8 --algorithms ring", "--ranks 4 --algorithm ring"

soak = pytest.mark.soak
needs_emulation = pytest.mark.skipif(not CUPY_VENV, reason="`make test-slurm` provides the CUDA emulation")
pytestmark = [needs_emulation, pytest.mark.limit(900)]


def flags_for(gpus, nodes=2):
    return [f"--nodes={nodes}", f"--gpus-per-node={gpus}", f"--ntasks-per-node={gpus}", "--cpus-per-task=1"]


def emulated(slurm, gpus):
    """Return the variables for a job on `gpus` emulated GPUs per node."""
    return {"HPCDIST_VENV": CUPY_VENV, "EMULATED_GPUS": str(gpus), "XDG_CACHE_HOME": str(slurm.folder / "cache")}


def completed(slurm, job):
    eventually(lambda: all(task["JobState"] in DONE for task in slurm.tasks(job)), 800)
    assert {task["JobState"] for task in slurm.tasks(job)} == {"COMPLETED"}, slurm.story(job)
    return job


@pytest.fixture
def cluster(request, gpus, tmp_path):
    """Yield a Slurm cluster whose hosts have `gpus` GPUs."""
    if gpus == 2:
        yield request.getfixturevalue("slurm")
        return
    up("--hosts", "2", "--rate", "1gbit", "--gpus", str(gpus), name=f"{NAME}g")
    yield Slurm(f"{NAME}g", tmp_path)
    hpcdist("down", name=f"{NAME}g")


@soak
@pytest.mark.parametrize(("gpus", "launch"), [(2, SRUN), (2, "mpirun"), (4, SRUN)])
def test_gpu_sweep_covers_every_available_path_and_merges_one_report(cluster, gpus, launch):
    env = {"LAUNCH": launch, "NICS": "card0 card1", **emulated(cluster, gpus)}
    job = completed(cluster, cluster.submit(SCRIPTS / "sweep-gpu.sbatch", *flags_for(gpus), arguments=SMALL, env=env))
    out = cluster.folder / f"sweep-gpu-{job}"
    rows = json.loads((out / "sweep.json").read_text())["results"]
    assert not any(row["wrong"] for row in rows)
    ours = {(row["ranks"], row["nodes"], row["path"]) for row in rows if row["algorithm"] == "ring"}
    within, between = {2: ((2,), (3, 4)), 4: ((2, 3, 4), (5, 6, 8))}[gpus]
    assert ours == {(ranks, 1, path) for ranks in within for path in ("staged", "peer")} | {
        (ranks, 2, "staged") for ranks in between
    }
    rules = json.loads((out / "selection.json").read_text())["rules"]
    assert {(rule["nodes"], rule["path"]) for rule in rules} == {(1, "staged"), (1, "peer"), (2, "staged")}
    assert "path peer is skipped: " in (cluster.folder / f"sweep-gpu-{job}.out").read_text()


@pytest.mark.parametrize("gpus", [2, pytest.param(4, marks=soak)])
def test_gpu_training_passes_its_doctor_step_and_completes(cluster, gpus):
    arguments = [*TRAIN_WITH_DOCTOR, *TRAIN, "--batch", "100"]
    job = cluster.submit(SCRIPTS / "job.sbatch", *flags_for(gpus), arguments=arguments, env=emulated(cluster, gpus))
    completed(cluster, job)
    assert f"{2 * gpus} ranks with a GPU each" in (cluster.folder / f"job-{job}.out").read_text()
    assert json.loads((cluster.folder / f"job-{job}" / "summary.json").read_text())["execution"]["device"] == "cuda"


@soak
@pytest.mark.parametrize(
    ("name", "arguments"),
    [("sweep-gpu", SMALL), ("job", [*TRAIN_WITH_DOCTOR, *TRAIN, "--batch", "100", "--path", "aware"])],
)
def test_gpu_scripts_complete_with_a_cuda_aware_mpi(slurm, name, arguments):
    env = emulated(slurm, 2) | aware_library()
    job = completed(slurm, slurm.submit(SCRIPTS / f"{name}.sbatch", *flags_for(2), arguments=arguments, env=env))
    if name == "sweep-gpu":
        rows = json.loads((slurm.folder / f"sweep-gpu-{job}" / "sweep.json").read_text())["results"]
        assert not any(row["wrong"] for row in rows)
        assert {row["nodes"] for row in rows if (row["algorithm"], row["path"]) == ("ring", "aware")} == {1, 2}


@soak
def test_one_line_compares_the_three_algorithms_with_everything_on_a_cuda_aware_mpi(slurm):
    (slurm.folder / "home").touch()  # so that no cache can be written
    env = emulated(slurm, 2) | aware_library() | {"XDG_CACHE_HOME": str(slurm.folder / "home")}
    sizes = ["-b", "4K", "-e", "64K", "-f", "16", "--samples", "3", "--time-limit", "0.001", "--nodes", "1,3"]
    job = completed(slurm, slurm.submit(SCRIPTS / "sweep-gpu.sbatch", *flags_for(2, 3), arguments=sizes, env=env))
    out = slurm.folder / f"sweep-gpu-{job}"
    rows = json.loads((out / "sweep.json").read_text())["results"]
    assert not any(row["wrong"] for row in rows)
    for collective in WITH_PHASES:
        routes = {
            (row["algorithm"], row["path"], row["node_path"])
            for row in rows
            if (row["collective"], row["nodes"]) == (collective, 3)
        }
        assert routes >= {
            (name, *route) for name in MAIN for route in (("aware", "peer"), ("aware", None), ("staged", None))
        }
        assert routes >= {(name, "aware", None) for name in (*EXPLICIT_MAIN, COLLECTIVES[collective].library)}
        assert (NCCL_CALLS[collective], "nccl", None) in routes
    for name in ("busbw", "scaling", "3-nodes"):
        drawing = "".join(path.read_text() for path in out.glob(f"{name}*.svg"))
        assert all(f">{label}" in drawing for label in (*MAIN, *EXPLICIT_MAIN, "MPI_Allreduce", *NCCL_CALLS.values()))


@soak
def test_one_job_compares_the_algorithms_in_training_with_a_cuda_aware_mpi(slurm):
    env = emulated(slurm, 2) | aware_library() | {"PARAMETERS": "1e5", "COMPUTE_SECONDS": "0.2"}
    names = *MAIN, OWN + "right", "mpi", "nccl"
    arguments = (
        f"hpcdist train --study out --model {SCRIPTS}/synthetic_model.py:make --data teacher --algorithm".split()
    )
    job = slurm.submit(SCRIPTS / "job.sbatch", *flags_for(2, 3), arguments=[*arguments, ",".join(names)], env=env)
    completed(slurm, job)
    rows = csv.DictReader((slurm.folder / "out" / "training.csv").read_text().splitlines())
    wanted = {(ranks, (ranks + 1) // 2, name) for ranks in range(1, 7) for name in names}
    assert {(int(row["ranks"]), int(row["nodes"]), row["algorithm"]) for row in rows} == wanted, slurm.story(job)


@soak
def test_one_job_studies_the_default_algorithms_on_fashion_mnist_with_a_cuda_aware_mpi(slurm):
    arguments = f"hpcdist train --study out --data {FASHION} --batch 32 --ranks 4,6".split()
    env = emulated(slurm, 2) | aware_library()
    job = completed(slurm, slurm.submit(SCRIPTS / "job.sbatch", *flags_for(2, 3), arguments=arguments, env=env))
    rows = csv.DictReader((slurm.folder / "out" / "training.csv").read_text().splitlines())
    ran = {(int(row["ranks"]), row["algorithm"], row["runs"], row["path"].split()[0]) for row in rows if row["runs"]}
    assert ran >= {(ranks, name, name, "aware") for ranks in (4, 6) for name in (*MAIN, "mpi")}, slurm.story(job)
    machine = json.loads((slurm.folder / "out" / "training.json").read_text())["machine"]
    assert {"cupy", "cuda", "nccl"} <= machine["devices"]["versions"].keys()


def ucx_wheel():
    """Return the manual's variables for the UCX wheel."""
    [libraries] = Path(CUPY_VENV).glob("lib/python3*/site-packages/libucx/lib")
    return {"LD_LIBRARY_PATH": str(libraries), **SELECT_UCX}


def assert_constant_paths(rows):
    """Check that an algorithm has the same paths at all rank counts on as many nodes. Only MPI's own may be staged."""
    paths = defaultdict(lambda: defaultdict(set))
    for row in rows:
        paths[row["algorithm"], int(row["nodes"])][row["ranks"]].add(row["path"].split()[0])
    assert set().union(*paths["ring", 2].values()) == {"aware"}
    for (name, _), by_ranks in paths.items():
        first, *others = by_ranks.values()
        assert all(other == first for other in others), (name, by_ranks)
        assert "staged" not in first or name == "MPI_Allreduce", name


@pytest.fixture
def large_hosts(gpu_request, tmp_path):
    """Yield two hosts with the cores of the README's lines. Slurm knows their four GPUs only if it takes requests."""
    up("--hosts=2", "--rate=10gbit", f"--gpus={4 if gpu_request else 0}", name=f"{NAME}r", cores=32)
    (tmp_path / "jobscripts").symlink_to(SCRIPTS)
    write_data(tmp_path / "data.h5")
    yield Slurm(f"{NAME}r", tmp_path)
    hpcdist("down", name=f"{NAME}r")


@soak
@pytest.mark.limit(3000)
@pytest.mark.parametrize(
    ("library", "gpu_request", "extent"),
    [
        pytest.param(ucx_wheel, "--gres=gpu:", FULL, id="wheel-gres"),
        pytest.param(aware_library, "--gres=gpu:", FULL, id="conda-gres"),
        pytest.param(ucx_wheel, "--gpus-per-node=", BRIEF, id="wheel-per_node"),
        pytest.param(ucx_wheel, "", BRIEF, id="wheel-no_request"),
    ],
)
def test_the_readmes_lines_run_and_keep_their_paths_with_a_cuda_aware_mpi(large_hosts, library, gpu_request, extent):
    slurm = large_hosts
    env = emulated(slurm, 4) | library() | {"OMP_NUM_THREADS": "1"}
    lines = re.findall(r"^sbatch (.*)", (SCRIPTS.parent / "README.md").read_text(), re.MULTILINE)
    shorter = [f"{extent[0]} --samples 3 --time-limit 0.001", f"{extent[1]} --rounds 3", "", ""]
    logs = []
    for line, options in zip(lines, shorter, strict=True):
        words = shlex.split(re.sub(r"--gres=gpu:(\d)", gpu_request and rf"{gpu_request}\1", f"{line} {options}"))
        job = slurm.exec("sbatch", "--parsable", "--nodes=2", *words, env=env).stdout.strip()
        log = slurm.folder / f"job-{job}.out"
        eventually(lambda job=job: slurm.job_state(job) in DONE, 1500, log.read_text)
        assert slurm.job_state(job) == "COMPLETED", log.read_text()
        logs.append(log.read_text())
    assert [re.search(r"ranks: (\d+) on 2 nodes", log)[1] for log in logs] == ["8", "4", "4", "2"]
    assert all(float(re.search(r"test accuracy (\S+) %", log)[1]) > 90 for log in logs[2:])
    assert not any("AlreadyMapped" in log or "staged through" in log for log in logs)

    rows = json.loads((slurm.folder / "gpu-sweep/sweep.json").read_text())["results"]
    assert not any(row["wrong"] for row in rows)
    assert max(row["ranks"] for row in rows) == 8
    steps = csv.DictReader((slurm.folder / "gpu-study/training.csv").read_text().splitlines())
    for table in (rows, [step for step in steps if step["runs"] and step["ranks"] != "1"]):
        assert_constant_paths(table)


@soak
def test_a_function_that_hangs_at_a_remainder_fails_a_sweep(slurm):
    arguments = f"hpcdist sweep --algorithms {OWN}hangs_at_a_remainder -b 1K -e 1K".split()
    job = slurm.submit(SCRIPTS / "job.sbatch", "--nodes=2", arguments=arguments)
    assert slurm.wait_for(job, *DONE, seconds=800) == "FAILED"
    assert "hang: a rank has been" in slurm.story(job)


@soak
@pytest.mark.parametrize("algorithm", ["binary_blocks", "explicit:binary_blocks"])
def test_training_continues_across_a_time_limit_with_a_cuda_aware_mpi(slurm, algorithm):
    def submit(out, *flags):
        arguments = f"hpcdist train --data {FASHION} --steps 400 --batch 192 --algorithm {algorithm}"
        env = emulated(slurm, 2) | aware_library() | {"OUT": str(out)}
        return slurm.submit(SCRIPTS / "job.sbatch", *flags_for(2, 3), *flags, arguments=arguments.split(), env=env)

    whole, cut = slurm.folder / "whole", slurm.folder / "cut"
    completed(slurm, submit(whole))
    job = submit(cut)
    eventually(lambda: (cut / "log.csv").exists() and read(cut / "log.csv"), 300, lambda: slurm.story(job))
    slurm.exec("scontrol", "update", f"JobId={job}", "TimeLimit=2")  # Slurm's warning of the limit is then due
    eventually(
        lambda: slurm.show(job)["Restarts"] == "1" and slurm.job_state(job) == "PENDING", 200, lambda: slurm.story(job)
    )
    slurm.exec("scontrol", "update", f"JobId={job}", "TimeLimit=60")
    slurm.start_now(job)
    completed(slurm, job)
    assert 0 < json.loads((cut / "summary.json").read_text())["resumed_from"] < 400
    np.testing.assert_equal(*(checkpoint.read(checkpoint.newest(out / "checkpoints")[0]) for out in (cut, whole)))


def submit_resnet(slurm, name, *arguments):
    """Start training ResNet-20 with the real CUDA-aware MPI, and return the job and its output folder."""
    env = emulated(slurm, 2) | aware_library() | {"OUT": str(slurm.folder / name)}
    job = slurm.submit(
        SCRIPTS / "job.sbatch", *flags_for(2), arguments=[*TRAIN_WITH_DOCTOR, *RESNET, *arguments], env=env
    )
    return job, slurm.folder / name


def losses_of(slurm, job, out):
    completed(slurm, job)
    rows = read(out / "log.csv")
    return [row.loss for row in rows] + [rows[-1].test_loss]


@soak
@pytest.mark.limit(2000)
def test_a_pytorch_resnet_trains_on_two_hosts_as_on_the_cpu(slurm):
    expected = losses_of(slurm, *submit_resnet(slurm, "cpu", "--device", "cpu"))
    assert len(expected) == 21
    assert sum(expected[15:20]) < 0.95 * sum(expected[:5])
    for algorithm in ("ring", "halving_doubling", "binary_blocks"):
        job, out = submit_resnet(slurm, algorithm, "--algorithm", algorithm)
        assert losses_of(slurm, job, out) == pytest.approx(expected, rel=1e-4)
        assert (
            f"gradients aware between nodes and peer within, all-reduce by {algorithm}"
            in (slurm.folder / f"job-{job}.out").read_text()
        )


@soak
@pytest.mark.limit(2000)
def test_a_pytorch_resnet_resumes_bit_for_bit_after_a_kill(slurm):
    options = "--algorithm", "binary_blocks"
    job, out = submit_resnet(slurm, "killed", *options)
    eventually(lambda: checkpoint.committed(out / "checkpoints"), 300, lambda: slurm.story(job))
    for process in psutil.process_iter(["name", "cmdline"]):
        if process.info["name"] != "srun" and str(out) in (process.info["cmdline"] or []):
            with suppress(psutil.NoSuchProcess):  # srun ends the others when the first has died
                process.kill()
    assert slurm.wait_for(job, *DONE) == "FAILED"
    assert not {"summary.json", "stopped.json"} & {each.name for each in out.iterdir()}
    resumed = losses_of(slurm, *submit_resnet(slurm, "killed", *options))
    assert json.loads((out / "summary.json").read_text())["resumed_from"] in (5, 10, 15)
    job, whole = submit_resnet(slurm, "whole", *options)
    assert resumed == losses_of(slurm, job, whole)
    np.testing.assert_equal(*(checkpoint.read(checkpoint.newest(each / "checkpoints")[0]) for each in (out, whole)))


@soak
def test_gpu_report_script_writes_one_report(slurm):
    script, arguments = SCRIPTS / "gpu-report.sbatch", ["--max-bytes", "64KiB"]
    job = completed(slurm, slurm.submit(script, *flags_for(2, nodes=1), arguments=arguments, env=emulated(slurm, 2)))
    assert "- Doctor: passed\n- Tests: passed\n- Sweep: passed\n" in (slurm.folder / f"gpu-report-{job}.md").read_text()
