"""The refusals and failures of `hpcdist job`, with stand-ins for Slurm's programs."""

import os
import shutil
import signal
import socket
import sys
from types import SimpleNamespace

import psutil
import pytest
from click.testing import CliRunner

from hpcdist.errors import STOPPED, TOO_FEW_HOSTS
from hpcdist.launch import slurm
from hpcdist.launch.job import devices, launchers, outcome, plan, rank, steps, supervise
from hpcdist.launch.job import state as notes
from hpcdist.launch.job.command import job
from hpcdist.launch.job.launchers import Library, loaded_library
from hpcdist.launch.job.request import Request
from hpcdist.launch.job.shape import shape_of
from hpcdist.launch.job.state import State
from hpcdist.util.launcher_variables import batch_job, gpus_of_step

TOOLS = {name: shutil.which(name) for name in ("bash", "env", "sleep", "timeout")}
ALLOCATION = {
    "SLURM_JOB_ID": "7",
    "SLURM_JOB_NODELIST": "n[1-2]",
    "SLURM_JOB_NUM_NODES": "2",
    "SLURM_JOB_CPUS_PER_NODE": "4(x2)",
}
SIGNALS = signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ


@pytest.fixture(autouse=True)
def install(tmp_path, monkeypatch):
    """Enter a job of two nodes without any of Slurm's programs. Return a function that adds a script to PATH."""
    (folder := tmp_path / "bin").mkdir()
    for name, path in TOOLS.items():
        (folder / name).symlink_to(path)

    def add(name, script):
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)

    add("hpcdist", "exit 1")  # or the job would add Python's folder to PATH
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(launchers, "loaded_library", Library)
    environment = dict(os.environ)
    handlers = {number: signal.getsignal(number) for number in SIGNALS}
    os.environ.clear()
    os.environ.update(ALLOCATION, PATH=str(folder))
    yield add
    os.environ.clear()
    os.environ.update(environment)
    for number, handler in handlers.items():
        signal.signal(number, handler)


def invoke(arguments, variables=""):
    os.environ.update(entry.split("=") for entry in variables.split())
    return CliRunner().invoke(job, arguments, catch_exceptions=False)


@pytest.mark.parametrize(
    "arguments", [[], ["--", "--data", "mine.h5"], ["--once", "--print-launcher"], ["--once", ""]], ids=str
)
def test_a_job_needs_a_program(arguments):
    result = invoke(arguments)
    assert result.exit_code == 2
    assert "Error: no program given; name one" in result.output


@pytest.mark.parametrize(
    ("arguments", "variables", "code", "message"),
    [
        ("true", "SLURM_PROCID=1", 1, "hpcdist job starts the ranks itself; run it once, without srun"),
        ("true", "SLURM_JOB_ID=", 1, "this is no Slurm or PBS job; submit the script with sbatch or qsub"),
        ("true", "SLURM_JOB_ID= PBS_JOBID=7 PBS_NODEFILE=gone", 1, "[Errno 2] No such file or directory: 'gone'"),
        ("--once absent", "", 1, "cannot start absent: No such file or directory"),
        ("--nodes 1 true", "SLURM_NTASKS=3", 1, "--nodes needs the same number of ranks on each node"),
        ("true", "LAUNCH=absent", 2, "LAUNCH must begin with a launcher such as srun, but absent is not in PATH"),
        ("--restarts true", "SPARES=2", 2, "SPARES must be less than the job's 2 nodes, got 2"),
        ("--restarts true", "RESTARTS=-1", 2, "RESTARTS must be a whole number of at least 0, got '-1'"),
        ("--restarts true", "HOST_TIMEOUT=1", 2, "Invalid value for 'HOST_TIMEOUT': 1.0 is not in the range"),
        ("--restarts true", "REPLICA=0", 2, "REPLICA must be a whole number of at least 1"),
        ("true", "LAUNCH=bash IDLE_STARTS=many", 2, "IDLE_STARTS must be a whole number of at least 0, got 'many'"),
        ("true", "HPCDIST_CHECK_TIMEOUT=0", 2, "HPCDIST_CHECK_TIMEOUT must be a whole number of at least 1"),
        ("true", "HPCDIST_CHECK_TIMEOUT=1.5", 2, "HPCDIST_CHECK_TIMEOUT must be a whole number of at least 1"),
    ],
)
def test_a_job_that_cannot_run_is_refused_before_it_writes(tmp_path, arguments, variables, code, message):
    result = invoke(arguments.split(), variables)
    assert result.exit_code == code
    assert f"Error: {message}" in result.output
    assert [path.name for path in tmp_path.iterdir()] == ["bin"]


def test_an_output_folder_that_cannot_be_made_is_named(tmp_path):
    (tmp_path / "file").touch()
    result = invoke(["true"], "LAUNCH=bash OUT=file/out")
    assert result.exit_code == 1
    assert f"cannot write into {tmp_path}/file/out: Not a directory; set OUT to another folder" in result.output


@pytest.mark.parametrize("script", [None, "exit 1"])
def test_the_gpus_count_as_spread_evenly_if_scontrol_fails(install, caplog, script):
    if script:
        install("scontrol", script)
    result = invoke(["--dry-run", "true"], "SLURM_GPUS=4")
    assert result.exit_code == 0
    assert "scontrol does not answer" in caplog.text
    assert "ranks: 4 on 2 nodes, one per GPU" in result.output


def test_the_log_warns_of_a_wheel_that_hides_the_sites_mpi(tmp_path, monkeypatch):
    monkeypatch.setattr("hpcdist.launch.checks.MPI_WHEELS", ("pytest",))
    monkeypatch.setattr(launchers, "loaded_library", lambda: Library("Open MPI", f"{sys.prefix}/lib/libmpi.so.40"))
    (site := tmp_path / "libmpi.so.40").touch()
    result = invoke(["--dry-run", "true"], f"LD_LIBRARY_PATH={tmp_path}")
    assert result.exit_code == 0
    assert f"warning: mpi4py loads the MPI of the pytest wheel, which hides {site}; " in result.output


def test_queries_have_no_answer_without_slurms_programs():
    assert slurm.default_plugin() == ""
    assert gpus_of_step(slurm.environment_of_step()) is None
    assert slurm.plugins_for("Open MPI") == ["pmix", "pspmix", "pmi2"]


def test_the_library_is_unknown_if_mpi4py_loads_none():
    os.environ["PYTHONPATH"] = os.getcwd()
    with open("mpi4py.py", "w", encoding="utf-8") as file:
        file.write("raise ImportError('cannot load MPI library')")
    assert loaded_library() == Library("", "")


@pytest.mark.parametrize(
    ("script", "problem"),
    [
        (None, "failed with code 127: timeout: failed to run command 'start': No such file or directory"),
        ("echo 'srun: error: Invalid MPI type' >&2; exit 3", "failed with code 3: srun: error: Invalid MPI type"),
        ("exec sleep 600", "took over 1 s (HPCDIST_CHECK_TIMEOUT)"),
    ],
)
def test_a_failed_trial_is_logged_and_the_launcher_is_still_used(install, monkeypatch, capsys, script, problem):
    if script:
        install("start", script)
    if "took over" in problem:
        os.environ["HPCDIST_CHECK_TIMEOUT"] = "1"
    monkeypatch.setattr(launchers, "candidates", lambda *_: [["start"]])
    allocation = batch_job(os.environ)
    assert launchers.Launch(allocation, shape_of(allocation), [], Library()).on() == ["start"]
    assert f"the trial of `start` {problem}\n" in capsys.readouterr().err


def test_a_slow_check_that_ignores_sigterm_is_killed(monkeypatch):
    monkeypatch.setattr(steps, "check_timeout", lambda: 0.5)
    monkeypatch.setattr(steps, "GRACE", 0.1)
    assert steps.run_check(["bash", "-c", "trap '' TERM; exec sleep 6000"]) is None
    assert not [process for process in psutil.process_iter(["cmdline"]) if process.info["cmdline"] == ["sleep", "6000"]]


def run_plan(monkeypatch, request, script, checks=()):
    """Supervise a job whose launcher is a shell script, and return the exit code."""
    planned = plan.Plan({}, SimpleNamespace(on=list), [*checks], ["bash", "-c", script])
    monkeypatch.setattr(supervise, "make_plan", lambda *_, **__: planned)
    return supervise.supervise(request)


def test_the_job_runs_although_an_optional_check_fails(monkeypatch, capsys):
    request = Request(batch_job(os.environ), ("true",))
    check = plan.Check("the survey", ["bash", "-c", "exit 4"], is_required=False)
    assert run_plan(monkeypatch, request, f"echo 0 > {request.state.folder / notes.EXITED}", [check]) == 0
    assert "warning: the survey failed with code 4, so the job runs without it" in capsys.readouterr().err


@pytest.mark.parametrize(("command", "setting"), [(("true",), ""), (("hpcdist", "train"), " with OUT=job-7")])
@pytest.mark.parametrize("has_scontrol", [True, False])
def test_a_refused_requeue_says_how_to_continue(install, monkeypatch, capfd, command, setting, has_scontrol):
    if has_scontrol:
        install("scontrol", "exit 1")
    request = Request(batch_job(os.environ), command, requeue=True)
    assert run_plan(monkeypatch, request, f": > {request.state.folder / notes.STOPPED}") == STOPPED
    assert capfd.readouterr().err.endswith(f"refused the requeue; to continue, submit the job again{setting}\n")
    assert not request.state.of_all_starts.folder.exists()


@pytest.mark.parametrize(
    ("srun", "code", "message"),
    [
        ('case "$*" in *--nodes=2*) exit 1;; esac', TOO_FEW_HOSTS, "a node does not answer; requeueing job 7"),
        ("exit 0", 9, "failed with code 9"),
        ("exit 1", 9, "failed with code 9"),  # no step runs at all, so nothing points to a node
    ],
)
def test_a_failed_job_is_requeued_only_if_another_node_is_silent(
    install, tmp_path, monkeypatch, capsys, srun, code, message
):
    install("srun", srun)
    install("scontrol", 'echo "$@" > asked')
    request = Request(batch_job(os.environ)._replace(this_node="n1"), ("true",), requeue=True)
    assert run_plan(monkeypatch, request, "exit 9") == code
    assert message in capsys.readouterr().err
    assert [path.read_text() for path in tmp_path.glob("asked")] == (["requeue 7\n"] if code == TOO_FEW_HOSTS else [])


def test_a_sweep_that_is_cut_short_is_not_requeued():
    request = Request(batch_job(os.environ), ("sweep",), requeue=True)
    outcome.begin(request)
    request.state.write(notes.FAILED, outcome.CUT_SHORT)
    verdict = outcome.judge(request, outcome.Ending(1, was_asked=True), lambda: False)
    assert verdict == (outcome.CUT_SHORT, "stopped before the time limit, with the results so far", False)


@pytest.fixture
def as_rank(monkeypatch):
    """Let this process be local rank 2, without tying its life to its parent's."""
    monkeypatch.setattr(rank, "end_with_parent", lambda *_: None)
    os.environ.update(OMPI_COMM_WORLD_RANK="2", OMPI_COMM_WORLD_LOCAL_RANK="2", OMPI_COMM_WORLD_SIZE="3")


@pytest.mark.usefixtures("as_rank")
def test_a_rank_whose_driver_fails_does_not_start_its_program(tmp_path, monkeypatch):
    def fail(*arguments):
        raise RuntimeError("cuInit of the CUDA driver failed")

    monkeypatch.setattr(devices, "_cores_of_local_ranks", lambda *_: [set()])
    monkeypatch.setattr(devices, "_visible_gpus", fail)
    result = invoke(["--role=rank", "--with-gpus=true", "--state=.", "bash", "-c", ": > ran"])
    assert result.exit_code == 1
    assert f"{socket.gethostname()}: cuInit of the CUDA driver failed\n" in result.output
    assert not (tmp_path / "ran").exists()


@pytest.mark.usefixtures("as_rank")
def test_the_signal_that_ends_a_rank_is_logged(tmp_path, capsys):
    assert rank.run(["bash", "-c", "kill -KILL $$"], {}, State(tmp_path), is_check=False) == 137
    assert f"rank 2 on {socket.gethostname()}: Killed\n" in capsys.readouterr().err


@pytest.mark.usefixtures("as_rank")
def test_a_stop_that_cannot_be_noted_reaches_the_launcher(tmp_path, capsys):
    (tmp_path / "file").touch()
    state = State(tmp_path / "file" / "notes")
    assert rank.run(["bash", "-c", f"exit {STOPPED}"], {}, state, is_check=False) == STOPPED
    assert f"cannot write {state.folder / notes.STOPPED}: Not a directory" in capsys.readouterr().err


@pytest.mark.usefixtures("as_rank")
@pytest.mark.parametrize("others", ["0 5\n1 6\n", "0 5\nclosed\n1 6\n", "0 5\n"], ids=["all", "late", "missing"])
def test_the_ranks_of_a_host_agree_on_their_cores_also_if_one_is_slow(tmp_path, monkeypatch, others):
    monkeypatch.setattr(devices, "check_timeout", lambda: 0)
    os.environ["OMPI_COMM_WORLD_LOCAL_SIZE"] = "3"
    (tmp_path / "cores").write_text(others)
    seen = devices._cores_of_local_ranks(State(tmp_path), "cores")
    os.environ["OMPI_COMM_WORLD_LOCAL_RANK"] = "1"
    assert devices._cores_of_local_ranks(State(tmp_path), "cores") == seen
    assert seen[:2] == [{5}, {6} if others == "0 5\n1 6\n" else set()]


def test_a_rank_with_fewer_cores_than_the_log_has_promised_warns(monkeypatch, capsys):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {8, 9, 10, 12})
    devices.variables_for(devices.UNCHANGED, None, "rank", planned_cores=6)
    log = capsys.readouterr().err
    assert ": cores 8-10,12\n" in log
    assert "has 4 of its 6 cores" in log


@pytest.mark.parametrize("gpus", [2, 4])
def test_restarts_use_all_gpus_whatever_an_earlier_job_has_used(tmp_path, gpus):
    (tmp_path / "attempts.json").write_text('{"format": 1, "job": "3", "attempts": [{"hosts": ["n1"], "ranks": 1}]}')
    os.environ["SLURM_GPUS_PER_NODE"] = str(gpus)
    request = Request(batch_job(os.environ), ("true",), restarts=True)
    assert plan.make_plan(request, False).restarts.ranks == gpus


def test_a_script_that_leaves_gpus_idle_warns():
    flags = "--dry-run --restarts --devices unchanged -- hpcdist train"
    output = invoke(flags.split(), "SLURM_GPUS_PER_NODE=4 SLURM_NTASKS_PER_NODE=1").output
    assert "warning: 3 of 4 GPUs are idle" in output
    assert "trains on CPUs by default" in output
    assert "cuda" not in output.splitlines()[-1]


@pytest.mark.parametrize("options", [["--only-launch"], ["--as-given"], ["--devices", "first"]], ids=" ".join)
def test_an_unknown_option_is_traced_to_the_job_script(options):
    result = CliRunner().invoke(job, [*options, "--", "python", "mine.py"])
    assert result.exit_code == 2
    assert options[-1] in result.output
    assert "replace the script with a copy of this release's jobscripts/job.sbatch" in result.output
