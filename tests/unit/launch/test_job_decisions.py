"""The decisions of `hpcdist job` as functions of the allocation and the node, without a batch system."""

import re
from itertools import permutations
from pathlib import Path
from random import Random

import pytest

from hpcdist.launch import checks, slurm
from hpcdist.launch.job import launchers
from hpcdist.launch.job.command_line import command_line
from hpcdist.launch.job.launchers import Library
from hpcdist.launch.job.request import Request
from hpcdist.launch.job.shape import on_first_nodes, shape_of, warnings_about
from hpcdist.util import launcher_variables
from hpcdist.util.host import locality
from hpcdist.util.host.locality import PciDevice

ROOT = Path(__file__).parents[3]


def job_with(text):
    variables = dict(entry.split("=") for entry in f"JOB_ID=7 JOB_NUM_NODES=2 JOB_CPUS_PER_NODE=16(x2) {text}".split())
    return launcher_variables.batch_job({f"SLURM_{name}": value for name, value in variables.items()})


@pytest.mark.parametrize(
    ("variables", "ranks", "threads"),
    [
        ("", 2, 16),
        ("NTASKS=5", 5, 1),
        ("NTASKS_PER_NODE=4 CPUS_PER_TASK=3", 8, 3),
        ("GPUS_ON_NODE=4", 8, 4),
        ("JOB_GPUS=0,3", 4, 8),
        ("GPUS_ON_NODE=4 CPUS_PER_TASK=16", 8, 4),
        ("GPUS_PER_NODE=a100:2 GPUS_ON_NODE=4 CPUS_PER_GPU=6", 4, 6),
        ("GPUS_PER_NODE=1g.5gb:2,v100:2", 8, 4),
        ("GPUS=6 NTASKS_PER_GPU=2", 12, 1),
        ("GPUS_PER_TASK=2 GPUS=8 CPUS_PER_GPU=3", 4, 6),
        ("GPUS_ON_NODE=4 NTASKS_PER_NODE=1", 2, 1),
    ],
)
def test_the_ranks_follow_the_request(variables, ranks, threads):
    shape = shape_of(job_with(variables))
    assert (sum(shape.counts), shape.threads) == (ranks, threads)


STEP = "--nodes=2 --ntasks-per-node=2 --ntasks=4"


@pytest.mark.parametrize(
    ("given", "is_open_mpi", "expected"),
    [
        ("srun -K apptainer exec x", False, f"srun {STEP} --cpus-per-task=8 --gres=gpu:2 -K apptainer exec x"),
        ("srun --cpus-per-gpu=4 --gpus-per-task=1", False, f"srun {STEP} --cpus-per-gpu=4 --gpus-per-task=1"),
        ("env A=1 mpirun", True, "env A=1 mpirun -n 4 --bind-to none --map-by ppr:2:node --oversubscribe"),
        ("mpirun --bind-to numa", True, "mpirun -n 4 --map-by ppr:2:node --oversubscribe --bind-to numa"),
        ("mpirun --map-by socket", True, "mpirun -n 4 --map-by socket"),
        ("/opt/mpiexec.hydra", False, "/opt/mpiexec.hydra -n 4 -ppn 2"),
        ("mpiexec -n 6 --ppn 3", False, "mpiexec -n 6 --ppn 3"),
        ("ibrun", False, "ibrun"),
    ],
)
def test_a_launcher_gets_the_parts_of_the_shape_that_it_lacks(given, is_open_mpi, expected):
    job = job_with("GPUS_ON_NODE=2")._replace(gres="gpu:2")
    assert command_line(given.split(), job, shape_of(job), is_open_mpi) == expected.split()


def test_a_part_of_the_nodes_keeps_the_ranks_per_node():
    job = job_with("NTASKS_PER_NODE=3")
    assert command_line(["mpirun"], job, on_first_nodes(shape_of(job), 1), False) == ["mpirun", "-n", "3", "-ppn", "3"]


@pytest.mark.parametrize(("nodes", "hosts"), [(1, []), (2, ["b"])])
def test_a_part_of_the_nodes_gets_its_share_of_the_gpus(nodes, hosts):
    job = job_with("GPUS=h100:8")
    command = command_line(["srun"], job, on_first_nodes(shape_of(job), nodes), False, hosts)
    assert {"--nodes=1", "--ntasks=4", "--cpus-per-task=4", "--gpus=h100:4", "--gpus-per-node=h100:4"} <= {*command}


def test_uneven_cores_are_named_and_cost_no_memory(monkeypatch):
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "1900")
    job = job_with("NTASKS=8 CPUS_PER_TASK=8 GPUS_ON_NODE=4 JOB_CPUS_PER_NODE=56,8")
    [warning] = warnings_about(shape_of(job), job)
    assert warning.endswith("the nodes have 8 to 56, so give --nodes and --ntasks-per-node")
    assert "--mem=0" in command_line(["srun"], job, shape_of(job), False)


def test_requested_tasks_keep_the_cores_of_a_whole_node_and_one_thread():
    shape = shape_of(job_with("NTASKS_PER_NODE=2"))
    assert (shape.cores, shape.threads) == (8, 1)


@pytest.mark.parametrize(
    ("library", "listed", "default", "expected"),
    [
        ("Open MPI", "pmi2 pmix", "", ["--mpi=pmix", "--mpi=pmi2", ""]),
        ("Open MPI", "pmi2 pmix", "pmi2", ["", "--mpi=pmix"]),
        ("CRAY MPICH", "pmix cray_shasta", "", ["--mpi=cray_shasta", ""]),
        ("MPICH ParaStation MPI", "pspmi pspmix", "pspmi", ["", "--mpi=pspmix"]),
    ],
)
def test_the_sites_default_comes_first_and_only_its_plugins_are_tried(monkeypatch, library, listed, default, expected):
    monkeypatch.setattr(slurm, "output_of", lambda *_: f"none {listed}\nMpiDefault = {default or 'none'}")
    found = launchers.candidates(job_with(""), Library(library), binds_cores=False)
    assert ["".join(next(found)[2:]) for _ in expected] == expected


@pytest.mark.parametrize(
    ("outcomes", "chosen"), [("fails works", 1), ("slow works", 1), ("fails slow fails", 1), ("fails fails", 0)]
)
def test_a_slow_trial_counts_for_more_than_a_failed_one(monkeypatch, outcomes, chosen):
    def trial(launcher, ranks):
        if launcher[0] == "slow":
            raise TimeoutError
        return None if launcher[0] == "works" else "failed"

    options = [[outcome, str(number)] for number, outcome in enumerate(outcomes.split())]
    monkeypatch.delenv("LAUNCH", raising=False)
    monkeypatch.setattr(launchers, "candidates", lambda *_: options)
    monkeypatch.setattr(launchers, "_problem_of", trial)
    job = job_with("")
    assert launchers.Launch(job, shape_of(job), [], Library()).on() == options[chosen]


BORDER = "-" * 74 + "\n"


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        (
            f"[n1] OPAL ERROR: Unreachable\n{BORDER}The component\nis missing.\n\nMore.\n{BORDER}",
            "The component is missing.",
        ),
        (f"{BORDER}No slots.\n{BORDER}{BORDER}The process is\nlikely to abort.\n{BORDER}", "No slots."),
        ("starting\nsrun: error: Invalid MPI type 'pmix'\n", "srun: error: Invalid MPI type 'pmix'"),
        (BORDER, "no message"),
    ],
)
def test_a_failed_trial_is_reported_with_its_first_cause(output, cause):
    assert launchers.cause_in(output) == cause


def test_the_users_flags_follow_the_trainers_defaults(monkeypatch):
    monkeypatch.setenv("OUT", "other")
    request = Request(job_with("GPUS_ON_NODE=1"), ("hpcdist", "train", "--out=a b", "--device", "cpu"))
    assert request.out == Path("a b")
    assert request.program[-5:] == ["--device", "cuda", "--out=a b", "--device", "cpu"]


@pytest.mark.parametrize("seed", range(30))
def test_as_many_ranks_as_possible_get_a_near_gpu_of_their_own(seed):
    random = Random(seed)
    gpus = [PciDevice("", frozenset({random.randrange(3)})) for _ in range(random.randint(1, 5))]
    cores = [{random.randrange(3)} for _ in range(random.randint(1, len(gpus)))]

    def distant(assigned):
        return sum(gpus[gpu].is_far_from(own) for gpu, own in zip(assigned, cores, strict=True))

    assigned = locality.assign_gpus(cores, gpus)
    assert len(set(assigned)) == len(cores)
    assert distant(assigned) == min(map(distant, permutations(range(len(gpus)), len(cores))))


def test_unbound_ranks_take_the_gpus_in_turn():
    gpus = [PciDevice("", frozenset({1})), PciDevice("", frozenset({0}))]
    assert locality.assign_gpus([{0, 1}] * 4, gpus) == [0, 1, 0, 1]


def test_a_gpu_gets_the_fast_active_port_on_its_switch(tmp_path):
    def device(link, path, cores):
        (folder := tmp_path / "devices" / path).mkdir(parents=True)
        (folder / "local_cpulist").write_text(cores)
        (tmp_path / link).parent.mkdir(parents=True)
        (tmp_path / link).symlink_to(folder)

    ports = {"far": "b/s", "root": "a/t", "switch": "a/s", "slow": "a/s", "down": "a/s"}
    for name, path in ports.items():
        device(f"class/infiniband/{name}/device", f"{path}/{name}", "4-7" if name == "far" else "0-3")
        (port := tmp_path / f"class/infiniband/{name}/ports/1").mkdir(parents=True)
        (port / "state").write_text("1: DOWN" if name == "down" else "4: ACTIVE")
        (port / "rate").write_text("25 Gb/sec" if name == "slow" else "200 Gb/sec (4X HDR)")
        (port / "link_layer").write_text("InfiniBand")
    device("bus/pci/devices/0000:c1:00.0", "a/s/gpu", "0-3")
    gpu = locality.gpu_at("00000000:C1:00.0", tmp_path)
    usable = locality.fastest_ports(tmp_path)
    assert [port.name for port in locality.nearest_ports(usable, {0}, gpu)] == ["switch:1"]
    assert [port.name for port in locality.nearest_ports(usable, {0}, None)] == ["root:1", "switch:1"]
    assert gpu.is_far_from({5})


def test_a_wheel_that_hides_the_sites_mpi_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "MPI_WHEELS", ("pytest",))
    (site := tmp_path / "libmpi.so.40").touch()
    wheel = f"{checks.sys.prefix}/lib/libmpi.so.40"
    module = {"LD_LIBRARY_PATH": str(tmp_path)}
    assert f"MPI4PY_LIBMPI={site}" in checks.hidden_site_library(wheel, module)[-1]
    assert checks.hidden_site_library(wheel, {}) is None
    assert checks.hidden_site_library(str(site), module) is None


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"SLURM_STEP_NUM_TASKS": "1"}, True),
        ({"SLURM_STEP_NUM_TASKS": "4", "SLURM_PTY_PORT": "1"}, True),
        ({"SLURM_STEP_NUM_TASKS": "4"}, False),
        ({"SLURM_STEP_NUM_TASKS": "1", "OMPI_COMM_WORLD_RANK": "0"}, False),
    ],
)
def test_a_shell_of_srun_is_no_rank(variables, expected):
    assert launcher_variables.is_interactive_step({"PMIX_RANK": "0"} | variables) == expected


def test_the_scripts_are_thin_and_compare_no_file_times():
    text = "".join(path.read_text() for path in ROOT.glob("jobscripts/*.sbatch"))
    assert text.count("\n") <= 500
    assert not re.search(r" -(nt|ot|newer) |\btouch ", text)
    assert not re.search(r"#SBATCH --(nodes|ntasks|cpus|gpus|gres)", (ROOT / "jobscripts/job.sbatch").read_text())


@pytest.mark.parametrize(
    ("lines", "gpus", "ranks"), [("a b", "", 2), ("a b", "0,1", 4), ("a a a b b b", "0", 6), ("", "", 1)]
)
def test_the_ranks_of_a_pbs_job(tmp_path, lines, gpus, ranks):
    (nodes := tmp_path / "nodes").write_text(lines.replace(" ", "\n"))
    job = launcher_variables.batch_job({"PBS_JOBID": "7.x", "PBS_NODEFILE": str(nodes), "CUDA_VISIBLE_DEVICES": gpus})
    assert sum(shape_of(job).counts) == ranks
