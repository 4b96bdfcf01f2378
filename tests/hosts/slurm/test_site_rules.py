"""job.sbatch at sites that preempt jobs, forbid requeueing, or export no variables."""

import re

import pytest
from centre_profiles import container
from centres import centre
from support.pages import ROOT
from support.waiting import eventually
from virtual_slurm import version

pytestmark = pytest.mark.limit(600)
soak = pytest.mark.soak

SCRIPT = "jobscripts/job.sbatch"
# Its first starts last until a signal arrives.
PROGRAM = """
import pathlib, signal, sys, time
start = len([*pathlib.Path().glob("start-*")])
if "deaf" not in sys.argv:
    for number in (signal.SIGUSR1, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(85))
pathlib.Path(f"start-{start}").touch()
if start < int(sys.argv[1]):
    time.sleep(500)
"""
REFUSES_REQUEUE = """
function slurm_job_submit(job) return job.requeue == 1 and slurm.ERROR or slurm.SUCCESS end
function slurm_job_modify() return slurm.SUCCESS end
"""


def with_user_signal(folder):
    return centre(folder, settings=["SlurmctldParameters=preempt_send_user_signal"])


def preempt(site, job, start):
    eventually((site.folder / f"start-{start}").exists, 100, lambda: site.story(job))
    site.exec("srun", "--partition=urgent", "--nodes=2", "--exclusive", "true")
    site.start_now(job)


@pytest.mark.parametrize(
    ("profile", "flags", "kind"),
    [
        (centre, [], "saves"),
        pytest.param(centre, [], "deaf", marks=soak),
        pytest.param(centre, ["--restarts"], "saves", marks=soak),
        pytest.param(with_user_signal, [], "saves", marks=soak),
        pytest.param(with_user_signal, ["--restarts"], "saves", marks=soak),
        pytest.param(with_user_signal, [], "deaf", marks=soak),
        pytest.param(with_user_signal, ["--restarts"], "deaf", marks=soak),
        pytest.param(container, [], "saves", marks=soak),
    ],
)
def test_a_preempted_job_completes_once_and_its_successor_runs(tmp_path, profile, flags, kind):
    with profile(tmp_path) as site:
        job = site.sbatch(SCRIPT, *flags, "python", "-c", PROGRAM, 1, kind)
        successor = site.sbatch(f"--dependency=afterok:{job}", "--wrap=true")
        preempt(site, job, 0)
        log = site.completed(job)
        site.completed(successor)
        assert site.show(job)["Restarts"] == "1", log
    assert ("Slurm is requeueing" in log) == (version() >= 24), log
    assert not [*tmp_path.glob(".job-*")]


@soak
def test_more_preemptions_than_slurm_requeues_do_not_hold_the_job(tmp_path):
    with centre(tmp_path) as site:
        job = site.sbatch(SCRIPT, "python", "-c", PROGRAM, 6)
        for start in range(6):
            preempt(site, job, start)
        assert site.completed(job).count("which is preempted") == 6


@pytest.mark.sampled
def test_the_manuals_chain_of_jobs_continues_a_run_where_requeueing_is_forbidden(tmp_path):
    [recipe] = re.findall(r"```sh\n(for [^`]*singleton[^`]*)```", (ROOT / "docs/clusters.md").read_text())
    with centre(tmp_path, settings=["JobSubmitPlugins=lua"], files={"job_submit.lua": REFUSES_REQUEUE}) as site:
        with pytest.raises(AssertionError, match="submission failed"):
            site.sbatch(SCRIPT, "true")
        first, *later = re.findall(r"\d+", site.as_user("bash", "-c", recipe))
        log = tmp_path / "long/log.csv"
        eventually(log.exists, 100)
        site.as_user("scancel", "--batch", "--signal=USR1", first)
        for job in later:
            site.completed(job)
        assert (site.show(first)["ExitCode"], site.show(first)["Restarts"]) == ("85:0", "0")
    logs = [(tmp_path / f"long-{job}.out").read_text() for job in (first, *later)]
    assert "stopped with a checkpoint; to continue" in logs[0]
    assert "requeue" not in logs[0]
    assert "resumed from" in logs[1]
    assert "complete; results are in long" in logs[2]


@soak
def test_the_advice_for_a_site_that_exports_nothing_works(tmp_path):
    with centre(tmp_path) as site:
        site.variables["SBATCH_EXPORT"] = "NONE"
        job = site.sbatch(SCRIPT, "true")
        site.wait_for(job, "FAILED")
        site.completed(site.sbatch(re.search(r"--export=\w+", site.log(job))[0], SCRIPT, "true"))
