"""The kinds of file that release 0.6.0 added give the results that it recorded in its folder expected/."""

import re
import sys
from pathlib import Path

import pytest
from support import pages
from support.released import (
    RELEASES,
    V0_6,
    check_evaluation,
    check_finished,
    check_finishes_on_its_own_nodes,
    check_new_launch,
    check_recorded,
    check_rerun,
    check_resume,
    check_same_files,
    check_study_grew,
    flags,
    hpcdist,
    need_library_of_study,
    newest_arrays,
    on_ranks,
    printed_score,
    resume,
    run_record,
    summary,
)

long = pytest.mark.long
soak = pytest.mark.soak
ORIGINALS = RELEASES / V0_6
EXTENDED = "runs/extended"


@pytest.fixture(autouse=True)
def release_files(stored, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(stored(V0_6) / "cache"))
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")
    monkeypatch.setattr(sys, "path", sys.path.copy())
    yield
    for module in ("numpy_model", "line_settings"):  # each test must import its own copy
        sys.modules.pop(module, None)


def submit(command, **environment):
    return pages.run(f"exec 2>&1; bash submit.sh {command}", Path.cwd(), environment)


def check_stored_result(out):
    old = summary(ORIGINALS / EXTENDED)
    new = summary(out)
    assert old.keys() <= new.keys()
    assert new["test_loss"] == old["test_loss"]
    assert new["steps"] == new["resumed_from"] == old["steps"]
    assert new["hpcdist_run"]["id"] == run_record(ORIGINALS / EXTENDED)["id"]


@pytest.mark.parametrize(
    "run",
    [
        "stopped/failed",
        "stopped/killed",
        pytest.param("stopped/nodes", marks=soak),
        pytest.param("stopped/nodes-sharded", marks=soak),
        pytest.param("stopped/sharded", marks=soak),
        pytest.param("stopped/table", marks=soak),
    ],
)
def test_unfinished_runs_finish_on_their_own_nodes(run):
    check_finishes_on_its_own_nodes(run)


@pytest.mark.parametrize("run", ["stopped/nodes-sharded", "stopped/sharded"])
def test_sharded_runs_finish_on_one_rank(run):
    check_finished(run, resume(run))


@pytest.mark.parametrize("run", [EXTENDED, "runs/ocean", "runs/prices"])
def test_finished_runs_are_evaluated_and_extended(run):
    check_evaluation(run)
    output = check_resume(run, 1)
    check_new_launch(run, "continue", output)


def test_a_finished_run_reports_its_result():
    check_new_launch(EXTENDED, "report", resume(EXTENDED))
    check_stored_result(EXTENDED)


def test_a_finished_run_reports_its_result_without_its_record():
    Path(EXTENDED, "run.json").unlink()
    resume(EXTENDED)
    check_stored_result(EXTENDED)


# From another output folder, only the file RESULT next to the checkpoints has the scores.
@pytest.mark.parametrize("settings", [{"out": EXTENDED}, {"out": "other", "checkpoint_dir": f"{EXTENDED}/checkpoints"}])
def test_a_finished_run_keeps_its_result_and_warns_after_an_edit_of_its_code(settings):
    Path("line_settings.py").write_text("GAIN = 2.0\n")
    assert re.search(r"warning.*numpy_model\.py", resume(EXTENDED, **settings))
    check_stored_result(settings["out"])


@soak
def test_a_config_file_with_reading_rules_trains_the_same_model():
    check_rerun("runs/prices")


@pytest.mark.parametrize(
    ("run", "source"), [("runs/prices", "sources/other-prices.csv"), ("runs/ocean", "sources/other-ocean.nc")]
)
def test_evaluation_on_another_file_gives_the_recorded_score(run, source):
    check_recorded(source, 1e-3, rmse=printed_score(hpcdist("evaluate", run, "--data", source), "test RMSE"))


@soak
@pytest.mark.parametrize("container", ["", "1"], ids=["host", "container"])
def test_the_job_script_finishes_a_requeued_job(container):
    command = f"job.sbatch hpcdist train {' '.join(flags('job-77'))}"
    check_finished("job-77", submit(command, SLURM_RESTART_COUNT="1", CONTAINER=container))


@soak
def test_the_job_script_requeues_on_exit_code_85_and_keeps_the_stored_progress():
    submit("job.sbatch sh -c 'exit 85'; test $? != 0", SLURM_RESTART_COUNT="1", OUT="job-77")
    assert "requeue 77" in Path("scontrol.txt").read_text().splitlines()
    assert Path("job-77/.job-77/progress").read_text().split() == ["1", "7"]  # one idle start since step 7


@soak
def test_the_sweep_script_adds_to_the_study():
    need_library_of_study("study")
    options = "--algorithms ring --min-bytes 1KiB --max-bytes 1KiB --time-limit 0.01"
    submit(f"sweep.sbatch {options}", OUT="study", HPCDIST_TOPOLOGY="node=1")
    check_study_grew(ORIGINALS / "study", "study")


@soak
def test_plans_follow_the_table_of_the_study():
    program = Path(__file__).with_name("follow_study.py")
    on_ranks(3, f"python -m mpi4py {program}", HPCDIST_TOPOLOGY="node=1", HPCDIST_SELECTION="study/selection.json")


@pytest.mark.parametrize("ranks", [pytest.param(2, marks=long), pytest.param(3, marks=soak)])
def test_own_loops_continue_with_nested_parameters(ranks):
    on_ranks(ranks, "python -m mpi4py loop.py go-on")  # asserts its own results
    assert "step-00000016" in hpcdist("checkpoint", "verify", f"new/loops-{ranks}/adam")


@soak
@pytest.mark.parametrize(("example", "step"), [("explicit", 2), ("optimizer", 4)])
def test_the_example_programs_resume_on_another_number_of_ranks(example, step):
    folder = f"examples/{example}"
    options = f"--epochs 4 --algorithm binary_blocks --checkpoints {folder}"
    output = on_ranks(3, f"python sgd_{example}.py data/points.h5 {options}")
    assert printed_score(output, "resumed from step") == step
    check_recorded(folder, 1e-4, **newest_arrays(folder))


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("prices", "sources/prices.csv"),
        ("waits", "sources/waits"),
        ("ocean", "sources/ocean.nc"),
        ("fields", "sources/fields.npz"),
        ("points", "sources/points-train.npz sources/points-test.npz"),
    ],
)
def test_a_new_import_gives_the_stored_data_set(name, arguments):
    Path("new").mkdir()
    hpcdist("data", "import", *arguments.split(), "-o", f"new/{name}.h5")
    check_same_files("data", "new", 2e-7)
