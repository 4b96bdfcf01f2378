"""How job.sbatch ends and requeues, with stand-ins for Slurm, on a host with hpcdist and on one without."""

import os
import signal

import pytest
from support.site import SCRIPTS, Site
from support.waiting import eventually

STOPS_LATE = """
import pathlib, signal, sys, time
pathlib.Path("started").touch()
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(int(sys.argv[1])))
time.sleep(200)
"""


@pytest.fixture(params=[True, False], ids=["host", "container"])
def site(request, tmp_path):
    return Site(tmp_path, request.param)


@pytest.mark.parametrize("code", [0, 3])
def test_the_programs_code_is_the_jobs_and_no_notes_remain(site, code):
    assert site.run("bash", "-c", f'echo "<$0>"\nexit {code}', "it's $HOME") == code, site.log
    assert "<it's $HOME>" in site.log
    assert not site.requeues
    assert not [*site.folder.glob(".job-*")]


def test_a_launcher_that_returns_0_without_running_the_ranks_fails_the_job(site):
    site.tool("liar", '[[ $* == *"--role rank"* ]] || exec enter "$@"')
    assert site.run("true", LAUNCH="liar") == 1
    assert "the launcher returned 0" in site.log


def test_a_crash_is_no_stop_although_the_other_ranks_then_save(tmp_path):
    site = Site(tmp_path, has_hpcdist=True)
    site.tool("two", 'SLURM_PROCID=1 enter "$@"; code=$?; SLURM_PROCID=0 enter "$@"; exit $code')
    assert site.run("bash", "-c", '[ "$SLURM_PROCID" = 0 ] && exit 85; kill -9 $$', LAUNCH="two") == 137, site.log
    assert not site.requeues


@pytest.mark.sampled
@pytest.mark.parametrize(("code", "words"), [(85, "with a checkpoint"), (1, "without a new checkpoint")])
def test_a_time_limit_reaches_the_program_and_requeues_only_this_task(site, code, words):
    job = site.start("python", "-c", STOPS_LATE, str(code), SLURM_ARRAY_JOB_ID="7", SLURM_ARRAY_TASK_ID="2")
    eventually((site.folder / "started").exists, 100)
    job.send_signal(signal.SIGUSR1)
    assert f"stopped {words}" in job.communicate()[0]
    assert (job.returncode, site.requeues) == (85, ["requeue 7_2"])


def test_usr2_also_announces_a_time_limit(site):
    job = site.start("python", "-c", STOPS_LATE, "85")
    eventually((site.folder / "started").exists, 100)
    job.send_signal(signal.SIGUSR2)
    assert "stopped with a checkpoint" in job.communicate()[0]
    assert site.requeues == ["requeue 7"]


def test_a_job_that_ends_without_a_warning_names_the_option_for_one(tmp_path):
    site = Site(tmp_path, has_hpcdist=True)
    job = site.start("python", "-c", STOPS_LATE, "85")
    eventually((site.folder / "started").exists, 100)
    job.terminate()
    assert "unless it has --signal=B:USR1@120" in job.communicate()[0]
    assert not site.requeues


def test_a_program_that_a_cancellation_ends_is_not_reported_as_failed(tmp_path):
    job = Site(tmp_path, has_hpcdist=True).start("python", "-c", STOPS_LATE, "143")
    eventually((tmp_path / "started").exists, 100)
    job.terminate()
    assert job.communicate()[0].endswith("cancelled, with code 143\n")
    assert job.returncode == 143


@pytest.mark.parametrize("subcommand", ["sweep", "train"])
def test_idle_cores_are_no_warning_for_a_sweep(tmp_path, subcommand):
    site = Site(tmp_path, has_hpcdist=True)
    shape = {"SLURM_NTASKS": "1", "SLURM_CPUS_PER_TASK": "1", "SLURM_JOB_CPUS_PER_NODE": "64"}
    assert site.run("--dry-run", "hpcdist", subcommand, **shape) == 0, site.log
    assert ("cores are idle" in site.log) == (subcommand == "train")


def test_a_signal_while_python_starts_is_not_lost(site):
    (site.folder / "sitecustomize.py").write_text(
        "import os, time\nopen('loading', 'w').close()\nwhile not os.path.exists('sent'): time.sleep(0.01)"
    )
    path = os.pathsep.join([str(site.folder), os.environ.get("PYTHONPATH", "")])
    job = site.start("python", "-c", STOPS_LATE, "85", PYTHONPATH=path)
    eventually((site.folder / "loading").exists, 100)
    job.send_signal(signal.SIGUSR1)
    (site.folder / "sent").touch()
    assert "stopped with a checkpoint" in job.communicate()[0]


@pytest.mark.long
def test_requeues_without_progress_are_limited(site):
    codes = [site.run("bash", "-c", "exit 85", IDLE_STARTS="2", SLURM_RESTART_COUNT=count) for count in "01"]
    assert (codes, site.requeues) == ([85, 1], ["requeue 7"])


@pytest.mark.long
@pytest.mark.parametrize(("doctor", "seconds", "code"), [("exec sleep 200", "1", 0), ("exit 4", "100", 4)])
def test_only_a_failed_check_fails_the_job_and_not_a_slow_one(site, doctor, seconds, code):
    site.tool("checked", f'[[ $* != *"hpcdist doctor"* ]] || {doctor}; exec enter "$@"')
    variables = {"LAUNCH": "checked", "CUDA_VISIBLE_DEVICES": "0"}
    assert site.run("--doctor", "touch", "ran", HPCDIST_CHECK_TIMEOUT=seconds, **variables) == code, site.log
    assert (site.folder / "ran").exists() == (code == 0)


def test_a_job_that_a_rank_has_submitted_makes_its_own_decisions(tmp_path):
    site = Site(tmp_path, has_hpcdist=True)
    (tmp_path / "program").write_text('echo "threads=$OMP_NUM_THREADS gpu=$HPCDIST_GPU."')  # without a #! line
    (tmp_path / "program").chmod(0o755)
    inherited = {"SLURM_NTASKS": "3", "PMIX_RANK": "2", "OMP_NUM_THREADS": "1", "HPCDIST_GPU": "2"}
    own = {"SLURM_TASKS_PER_NODE": "1", "SLURM_CPUS_PER_TASK": "4"}
    assert site.run("./program", HPCDIST_JOB_VARIABLES="OMP_NUM_THREADS HPCDIST_GPU", **inherited, **own) == 0
    assert "ranks: 1 on 1 node" in site.log
    assert "threads=4 gpu=." in site.log


def test_a_launcher_in_place_of_the_program_is_refused(site):
    assert site.run("srun", "true") == 2
    assert "starts the ranks itself" in site.log


@pytest.mark.parametrize("script", sorted({path.name for path in SCRIPTS.glob("*.sbatch")} - {"plain.sbatch"}))
def test_a_script_finds_hpcdist_in_a_conda_prefix_or_names_export(tmp_path, script):
    site = Site(tmp_path, has_hpcdist=False)
    site.variables |= {"LAUNCH": "", "SLURM_JOB_NODELIST": "n1", "SLURM_CPUS_ON_NODE": "2"}
    assert site.run("true", script=script) != 0
    assert "--export=ALL" in site.log
    (tmp_path / "bin").mkdir()
    site.tool("bin/hpcdist", "exit 9")
    assert site.run("true", script=script, HPCDIST_VENV=".") == 9, site.log
    for name in ("conda", "activate"):  # conda's own prefix has both, and this activate would read the job's arguments
        site.tool(f"bin/{name}", "exit 4")
    assert site.run("true", script=script, HPCDIST_VENV=".") == 9, site.log
    assert site.run("true", script=script, HPCDIST_VENV="absent", PATH=f"{tmp_path}/bin:/usr/bin") == 1
    assert "absent/bin: No such file" in site.log
