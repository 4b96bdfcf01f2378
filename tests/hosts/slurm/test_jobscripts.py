"""Tests that submit the shipped job scripts, with reduced sizes, to a real Slurm on virtual hosts."""

import csv
import json
import re
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil
import pytest
from support.virtual_hosts import members
from support.waiting import eventually

from hpcdist.train.output.log import TIMES

SCRIPTS = Path(__file__).parents[3] / "jobscripts"
DONE = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")
TWO = ["--nodes=2"]
SMALL = ["--min-bytes", "64", "--max-bytes", "4KiB", "--step-factor", "8", "--time-limit", "0.02"]
TRAIN = ["hpcdist", "train", "--model", "softmax", "--batch", "64", "--seed", "5", "--algorithm", "ring"]

pytestmark = pytest.mark.limit(400)


def submit(slurm, name, *flags, arguments=(), env=None):
    return slurm.submit(SCRIPTS / name, *flags, arguments=arguments, env=env)


def complete(slurm, job, seconds=150):
    state = slurm.wait_for(job, *DONE, seconds=seconds)
    assert state == "COMPLETED", slurm.story(job)


def losses(folder):
    """Return the rows of the training log without the timing columns."""
    with (folder / "log.csv").open(newline="") as file:
        return [{name: value for name, value in row.items() if name not in TIMES} for row in csv.DictReader(file)]


def steps(folder):
    path = folder / "log.csv"
    return len(path.read_text().splitlines()) if path.exists() else 0


STUDY = {"sweep.json", "sweep.csv", "selection.json", "busbw.png", "busbw.svg", "scaling.png", "scaling.svg"}


@pytest.mark.parametrize(
    ("launch", "flag", "counts"),
    [
        ("", "--nodes=3", [2, 3]),
        pytest.param("mpirun", "--nodes=4", [2, 3, 4], marks=pytest.mark.soak),
        pytest.param("mpirun", "--array=2,4%1", [2, 4], marks=pytest.mark.soak),
        pytest.param("srun -K --mpi=pmix", "--array=2,4%1", [2, 4], marks=pytest.mark.soak),
    ],
)
def test_a_sweep_over_numbers_of_nodes_is_merged_into_one_report(slurm, launch, flag, counts):
    job = submit(slurm, "sweep.sbatch", flag, arguments=[*SMALL, "--algorithms", "ring"], env={"LAUNCH": launch})
    eventually(lambda: all(task["JobState"] in DONE for task in slurm.tasks(job)), 150)
    assert {task["JobState"] for task in slurm.tasks(job)} == {"COMPLETED"}, slurm.story(job)
    out = slurm.folder / f"sweep-{job}"
    report = json.loads((out / "sweep.json").read_text())
    assert {(row["ranks"], row["nodes"]) for row in report["results"]} == {(count, count) for count in counts}
    assert not any(row["wrong"] for row in report["results"])
    assert {sweep["machine"]["network"]["transport"] for sweep in report["sweeps"]} == {"TCP"}
    rules = json.loads((out / "selection.json").read_text())["rules"]
    assert [(rule["size"], rule["nodes"]) for rule in rules] == [(count, count) for count in counts]
    assert {*STUDY, "2-nodes.png", "2-nodes.json"} <= {path.name for path in out.iterdir()}
    assert "virtual hosts" in (out / "scaling.svg").read_text()


@pytest.mark.soak
@pytest.mark.parametrize("launch", ["", "mpirun"])
def test_a_time_limit_leaves_all_outputs_of_a_study(slurm, launch):
    job = submit(slurm, "sweep.sbatch", "--nodes=3", "--time=2", arguments=["--repeat", "99"], env={"LAUNCH": launch})
    slurm.wait_for(job, *DONE, seconds=240)
    log = (slurm.folder / f"sweep-{job}.out").read_text()
    for words in ("# Algorithm: ring", "same folder and --nodes 3,2", "stopped before the time limit"):
        assert words in log
    assert {path.name for path in (slurm.folder / f"sweep-{job}").iterdir()} >= STUDY


def test_a_sweep_on_more_nodes_than_the_job_has_is_refused(slurm):
    job = submit(slurm, "sweep.sbatch", "--nodes=1", "--array=2")
    slurm.wait_for(job, *DONE)
    assert slurm.job_state(job) == "FAILED"
    assert "raise --nodes" in (slurm.folder / f"sweep-{job}_2.out").read_text()


@pytest.mark.parametrize(
    "env",
    [
        {"CC": "no-such-compiler"},
        pytest.param({"LAUNCH": "mpirun --bind-to none", "RANKS": "2 3"}, marks=pytest.mark.soak),
    ],
    ids=["srun", "mpirun"],
)
@pytest.mark.soak
def test_node_report_describes_the_node_and_has_tables_for_each_rank_count(slurm, env):
    arguments = ["--sizes", "64,4KiB", "--rounds", "1", "--seconds", "0"]
    job = submit(slurm, "node_report.sbatch", arguments=arguments, env=env)
    complete(slurm, job)
    page = (slurm.folder / f"node-report-{job}.md").read_text()
    for words in ("Model name:", "Socket(s):", "mpi4py ", "hpcdist 0.", "| scatter |"):
        assert words in page
    assert "Incomplete" not in page
    for ranks in env.get("RANKS", "2").split():
        assert re.search(rf"^- {ranks} ranks: \d+ x \d", page, re.MULTILINE), page
        assert f"## {ranks} ranks" in page


def with_torch():
    environment = SCRIPTS.parent / ".venv-torch"
    if not environment.exists():
        pytest.skip("there is no environment with torch; make test-torch makes it")
    return {"HPCDIST_VENV": str(environment)}


def test_a_script_for_gloo_trains_on_the_backend_on_four_hosts(slurm):
    program = ["python", "-m", "hpcdist.dropin", SCRIPTS / "torch_ddp.py"]
    job = submit(slurm, "job.sbatch", "--nodes=4", arguments=program, env=with_torch())
    complete(slurm, job)
    said = (slurm.folder / f"job-{job}.out").read_text()
    assert "4 ranks, backend hpcdist" in said
    assert "epoch 5: loss 0.1832" in said  # as with Gloo, and as torch_alone.py prints


@pytest.mark.parametrize("name", ["own_model.py", pytest.param("torch_together.py", marks=pytest.mark.soak)])
def test_user_program_runs_on_all_ranks(slurm, name):
    env = with_torch() if name.startswith("torch") else {}
    job = submit(slurm, "job.sbatch", *TWO, arguments=["python", SCRIPTS / name], env=env)
    complete(slurm, job)
    said = (slurm.folder / f"job-{job}.out").read_text()
    lines = [line for line in said.splitlines() if "loss" in line]
    assert len(lines) == (1 if name == "own_model.py" else 10), said


@pytest.mark.soak
def test_controller_client_uses_islands_from_separate_slurm_jobs(slurm):
    start = ["hpcdist", "controller", "start", "--", "python", SCRIPTS / "one_client.py"]
    client = submit(slurm, "job.sbatch", "--nodes=1", arguments=start)
    flags = ["--nodes=1", "--ntasks-per-node=2", "--array=1-2", f"--dependency=after:{client}"]
    islands = submit(slurm, "job.sbatch", *flags, arguments=["hpcdist", "controller", "attach"])
    complete(slurm, client)
    assert "[3. 5.] [2. 4.]" in (slurm.folder / f"job-{client}.out").read_text()
    eventually(lambda: all(task["JobState"] in DONE for task in slurm.tasks(islands)), 60)
    assert {task["JobState"] for task in slurm.tasks(islands)} == {"COMPLETED"}, slurm.story(islands)


@pytest.mark.soak
def test_transformer_trains_through_a_service_with_islands_in_separate_slurm_jobs(slurm):
    service = submit(slurm, "job.sbatch", "--nodes=1", arguments=["hpcdist", "controller", "start"])
    flags = ["--nodes=1", "--ntasks-per-node=2", "--array=1-2", f"--dependency=after:{service}"]
    islands = submit(slurm, "job.sbatch", *flags, arguments=["hpcdist", "controller", "attach"])
    for way in ("pipeline", "data-parallel"):
        options = [way, "--steps=4", f"--losses={way}.txt", f"--checkpoints={way}"]
        script = ["python", SCRIPTS / "transformer.py", *options]
        complete(slurm, submit(slurm, "job.sbatch", "--nodes=1", arguments=script))
        assert list((slurm.folder / way).rglob("*.h5"))
    found = [np.loadtxt(slurm.folder / f"{way}.txt") for way in ("pipeline", "data-parallel")]
    np.testing.assert_allclose(*found, atol=1e-5)
    slurm.exec("scancel", "--batch", "--signal=USR1", f"{islands}_1")  # as before its time limit
    eventually(lambda: sorted(task["JobState"] for task in slurm.tasks(islands)) == ["COMPLETED", "RUNNING"], 60)
    slurm.exec("scancel", "--signal=TERM", service)
    complete(slurm, service)
    eventually(lambda: all(task["JobState"] in DONE for task in slurm.tasks(islands)), 60)
    assert {task["JobState"] for task in slurm.tasks(islands)} == {"COMPLETED"}, slurm.story(islands)


def test_training_waits_for_tuning_and_uses_its_table(slurm):
    tune = submit(slurm, "tune.sbatch", *TWO, arguments=SMALL)
    table = f"tune-{tune}/selection.json"
    after = [f"--dependency=afterok:{tune}", "--kill-on-invalid-dep=yes"]
    quick = ["hpcdist", "train", "--explain", "--model", "softmax", "--epochs", "1"]
    train = submit(slurm, "job.sbatch", *TWO, *after, arguments=quick, env={"HPCDIST_SELECTION": table})
    complete(slurm, tune)
    complete(slurm, train)
    assert f"{table} selects it" in (slurm.folder / f"job-{train}.out").read_text()
    assert json.loads((slurm.folder / f"job-{train}" / "summary.json").read_text())["completed"]


def test_training_is_cancelled_if_tuning_fails(slurm):
    tune = submit(slurm, "tune.sbatch", *TWO, arguments=["--algorithms", "none"])
    after = [f"--dependency=afterok:{tune}", "--kill-on-invalid-dep=yes"]
    train = submit(slurm, "job.sbatch", *TWO, *after, arguments=TRAIN)
    assert slurm.wait_for(tune, *DONE) == "FAILED"
    assert slurm.wait_for(train, *DONE) == "CANCELLED"
    assert not (slurm.folder / f"job-{train}").exists()


def test_wrong_launcher_fails_the_job_with_advice(slurm):
    job = submit(slurm, "job.sbatch", *TWO, arguments=TRAIN, env={"LAUNCH": "srun --mpi=pmi2"})
    assert slurm.wait_for(job, *DONE) == "FAILED"
    assert "srun --mpi=pmix" in (slurm.folder / f"job-{job}.out").read_text()


@pytest.mark.sampled
@pytest.mark.parametrize("launch", ["srun -K --mpi=pmix", "mpirun"])
def test_training_requeued_twice_matches_the_losses_of_an_uninterrupted_run(slurm, launch):
    arguments = [*TRAIN, "--epochs", "150"]
    whole = submit(slurm, "job.sbatch", *TWO, "--exclusive", arguments=arguments, env={"LAUNCH": launch})
    cut = submit(slurm, "job.sbatch", *TWO, "--exclusive", arguments=arguments, env={"LAUNCH": launch})
    folder = slurm.folder / f"job-{cut}"
    for restart in range(2):
        before = steps(folder)
        eventually(lambda so_far=before: steps(folder) > so_far + 30, 90, lambda: slurm.story(cut))
        slurm.exec("scancel", "--batch", "--signal=USR1", cut)
        slurm.start_now(cut)
        assert slurm.show(cut)["Restarts"] == str(restart + 1)
    complete(slurm, cut)
    complete(slurm, whole)
    found, wanted = losses(folder), losses(slurm.folder / f"job-{whole}")
    assert found == wanted
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["completed"]
    assert 0 < summary["resumed_from"] < summary["steps"] == len(found)
    assert (slurm.folder / f"job-{cut}.out").read_text().count("stopped with a checkpoint; requeueing") == 2


def test_training_checkpoints_before_the_time_limit_and_resumes_in_a_new_allocation(slurm):
    arguments = [*TRAIN, "--epochs", "100000"]  # more than any allocation here has time for
    job = submit(slurm, "job.sbatch", *TWO, "--time=1", "--signal=B:USR1@50", arguments=arguments)
    folder = slurm.folder / f"job-{job}"
    eventually(lambda: (folder / "stopped.json").exists(), 90, lambda: slurm.story(job))
    slurm.start_now(job)
    done = json.loads(max((folder / "checkpoints").glob("step-*/manifest.json")).read_text())["manifest"]["step"]
    eventually(lambda: steps(folder) > done + 30, 60, lambda: slurm.story(job))
    assert "resumed from" in (slurm.folder / f"job-{job}.out").read_text()


@pytest.mark.soak
def test_training_resumes_after_preemption_by_an_urgent_job(slurm):
    arguments = [*TRAIN, "--epochs", "60"]
    job = submit(slurm, "job.sbatch", "--nodes=4", "--exclusive", arguments=arguments)
    folder = slurm.folder / f"job-{job}"
    eventually(lambda: steps(folder) > 30, 90, lambda: slurm.story(job))
    urgent = slurm.submit(slurm.write("urgent.sbatch", "true"), "--partition=urgent", "--nodes=4", "--exclusive")
    complete(slurm, urgent)
    slurm.start_now(job)
    complete(slurm, job)
    assert json.loads((folder / "summary.json").read_text())["resumed_from"] > 0


def _is_first_training_rank(process):
    with suppress(psutil.NoSuchProcess):
        return process.cmdline()[2:3] == ["train"] and process.environ().get("SLURM_PROCID") == "0"
    return False


@pytest.mark.soak
def test_training_resumes_on_other_hosts_after_a_host_failure(slurm):
    arguments = [*TRAIN, "--epochs", "60", "--checkpoint-every", "50"]
    job = submit(slurm, "job.sbatch", *TWO, arguments=arguments)
    folder = slurm.folder / f"job-{job}"
    eventually(lambda: steps(folder) > 120, 90, lambda: slurm.story(job))
    ranks = [each for each in members(slurm.name) if _is_first_training_rank(each)]
    assert ranks
    for each in ranks:
        each.suspend()  # or the job could finish while `kill` waits for the lock that all clusters share
    victim = slurm.show(job)["BatchHost"]
    slurm.cluster("kill", victim)
    try:
        eventually(lambda: slurm.show(job).get("Restarts") == "1", 90, lambda: slurm.story(job))
        slurm.start_now(job)
        complete(slurm, job)
        assert json.loads((folder / "summary.json").read_text())["resumed_from"] > 0
    finally:
        slurm.cluster("heal", victim)
        eventually(lambda: slurm.node(victim) == "idle", 60)


@pytest.mark.soak
@pytest.mark.parametrize("launch", ["srun -K --mpi=pmix", "mpirun"])
def test_training_is_requeued_if_a_crash_ends_its_step_before_slurm_notices(slurm, launch):
    arguments = [*TRAIN, "--epochs", "100000", "--checkpoint-every", "50"]
    job = submit(slurm, "job.sbatch", *TWO, arguments=arguments, env={"LAUNCH": launch})
    eventually(lambda: steps(slurm.folder / f"job-{job}") > 120, 90, lambda: slurm.story(job))
    victim = slurm.exec("scontrol", "show", "hostnames", slurm.show(job)["NodeList"]).stdout.split()[-1]
    slurm.cluster("kill", victim)
    try:
        eventually(lambda: slurm.show(job).get("Restarts") == "1", 120, lambda: slurm.story(job))
        log = slurm.folder / f"job-{job}.out"
        eventually(lambda: "resumed from" in log.read_text(), 150, lambda: slurm.story(job))
        assert int(re.search(r"resumed from \S+ after (\d+)", log.read_text())[1]) >= 50
        assert victim not in slurm.exec("scontrol", "show", "hostnames", slurm.show(job)["NodeList"]).stdout.split()
    finally:
        slurm.cluster("heal", victim)
        eventually(lambda: slurm.node(victim) == "idle", 60)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "arguments", "refused", "result"),
    [
        ("job.sbatch", [*TRAIN, "--steps", "5"], ["--data", "missing.h5"], "summary.json"),
        ("tune.sbatch", SMALL, ["--algorithms", "none"], "busbw.png"),
    ],
)
def test_a_refused_job_fails_and_keeps_the_result_of_an_earlier_one(slurm, name, arguments, refused, result):
    complete(slurm, submit(slurm, name, *TWO, arguments=arguments, env={"OUT": "out"}))
    before = (slurm.folder / "out" / result).read_bytes()
    job = submit(slurm, name, *TWO, arguments=[*arguments, *refused], env={"OUT": "out"})
    assert slurm.wait_for(job, *DONE) == "FAILED"
    assert slurm.show(job)["Restarts"] == "0"
    assert (slurm.folder / "out" / result).read_bytes() == before


@pytest.mark.parametrize("launch", ["srun -K --mpi=pmix --cpu-bind=cores", "mpirun"])
def test_each_rank_sees_all_gpus_of_its_node_and_gets_the_nic_of_its_own(slurm, launch):
    flags = [*TWO, "--gpus-per-node=2", "--ntasks-per-node=2", "--cpus-per-task=1"]
    tell = slurm.write("tell.sh", 'echo "$1 $CUDA_VISIBLE_DEVICES $UCX_NET_DEVICES" >> "told-$(hostname)"')
    tell.chmod(0o755)
    env = {"LAUNCH": launch, "NICS": "card0 card1"}
    job = submit(slurm, "job.sbatch", *flags, arguments=[tell, "hello"], env=env)
    complete(slurm, job)
    for path in (slurm.folder / "told-n1", slurm.folder / "told-n2"):
        assert sorted(path.read_text().splitlines()) == ["hello 0,1 card0", "hello 0,1 card1"]


@pytest.mark.soak
@pytest.mark.parametrize("flags", [[], ["--restarts"]], ids=["plain", "restarts"])
def test_out_among_the_options_counts_as_the_scripts_folder(slurm, flags):
    complete(
        slurm, submit(slurm, "job.sbatch", "--nodes=1", arguments=[*flags, *TRAIN, "--steps", "5", "--out", "own"])
    )
    assert (slurm.folder / "own" / "summary.json").exists()


@pytest.mark.soak
def test_a_job_is_requeued_at_the_time_limit_although_its_save_fails(slurm):
    job = submit(slurm, "job.sbatch", "--nodes=1", arguments=[*TRAIN, "--epochs", "100000", "--checkpoint-every", "0"])
    folder = slurm.folder / f"job-{job}"
    eventually(lambda: steps(folder) > 30, 90, lambda: slurm.story(job))
    (folder / "checkpoints").rename(folder / "away")
    (folder / "checkpoints").touch()
    slurm.exec("scancel", "--batch", "--signal=USR1", job)
    eventually(lambda: slurm.show(job)["Restarts"] == "1", 90, lambda: slurm.story(job))
    assert "stopped without a new checkpoint" in (slurm.folder / f"job-{job}.out").read_text()
