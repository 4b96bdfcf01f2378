"""`job.sbatch --restarts` under a real Slurm, with hosts that are killed or cut off."""

import os
import re

import pytest
from host_trials import SETTINGS, Job, final_state, six_hosts, trial, undisturbed
from virtual_slurm import MPICH_OVER_OFI, NAME, Slurm

pytestmark = pytest.mark.limit(600)


@pytest.fixture(scope="module")
def wanted(tmp_path_factory):
    return undisturbed(tmp_path_factory.mktemp("undisturbed"))


@pytest.fixture
def slurm(tmp_path):
    """Each test has its own cluster, because it harms the hosts."""
    with six_hosts(f"{NAME}-six") as name:
        yield Slurm(name, tmp_path)


def environment(variable):
    """Return the Python environment that the Makefile names in a variable."""
    if not os.environ.get(variable):
        pytest.skip(f"{variable} is not set")
    return os.environ[variable]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("seed", "ranks"), [(1, [5, 5]), (5, [6, 5, 6])], ids=["cut, with a spare", "killed and healed"]
)
def test_training_ends_with_the_bits_of_an_undisturbed_run(slurm, wanted, seed, ranks):
    row = trial(slurm, seed, wanted)
    assert (row["causes"][0], row["ranks"]) == ("host lost", ranks)
    assert max(row["steps lost"]) <= 20


@pytest.mark.soak
@pytest.mark.parametrize(("library", "launcher"), [("Open MPI", "mpirun"), ("MPICH", ""), ("MPICH", "mpirun")])
def test_other_launchers_and_libraries(slurm, wanted, library, launcher):
    variables = {"HPCDIST_VENV": environment("HPCDIST_MPICH_VENV")} if library == "MPICH" else {}
    job = Job(slurm, *SETTINGS, nodes=3, LAUNCH=launcher, **MPICH_OVER_OFI, **variables)
    job.wait_for_steps(0, 11)
    job.strike("kill", "n2")
    job.wait_for_steps(1)
    job.finish()
    assert [each["hosts"] for each in job.attempts()] == [["n1", "n2"], ["n1", "n3"]]
    assert final_state(job.out) == wanted


@pytest.mark.soak
@pytest.mark.parametrize("event", ["the script's host dies", "time limit"])
def test_a_requeued_job_resumes(slurm, wanted, event):
    job = Job(slurm, *SETTINGS, nodes=3)
    job.wait_for_steps(0, 11)
    if event == "time limit":
        slurm.exec("scancel", "--batch", "--signal=USR1", job.id)
    else:
        job.strike("kill", "n1")
    job.wait(lambda: slurm.show(job.id)["Restarts"] == "1")
    job.heal()
    job.wait_for_steps(1)
    job.finish()
    first, *later = job.attempts()
    # After 60 s, Slurm 22.05 repeats the kill that the dead host has missed, and the requeued job's step has that ID.
    # The kill can come before the attempt's first step.
    assert len(later) <= (2 if event == "the script's host dies" else 1)
    assert first["cause"] == ("stopped on request" if event == "time limit" else "job ended")
    # That second failure can take n2 out of the job, and with it the last partner copy.
    has_lost_both_copies = len(later) == 2 and later[0]["first_step"] is None and "n2" not in later[1]["hosts"]
    resumed = min(each["first_step"] for each in later if each["first_step"] is not None)
    assert resumed >= 10 or has_lost_both_copies
    assert final_state(job.out) == wanted


@pytest.mark.soak
def test_an_error_of_the_program_fails_the_job_with_its_exit_code(slurm):
    job = Job(slurm, "-c", "import os, time; time.sleep(99 * (os.environ['RANK'] != '1')); exit(3)", program=["python"])
    slurm.wait_for(job.id, "FAILED")
    assert slurm.show(job.id)["ExitCode"] == "3:0"
    assert [(each["cause"], each["failed_hosts"]) for each in job.attempts()] == [
        ("error", [host]) for host in ("n2", "n3", "n2")
    ][: len(job.attempts())]


DDP = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
model, first = torch.nn.Linear(8, 1), 0
if os.path.exists("state.pt"):
    first, weights = torch.load("state.pt")
    model.load_state_dict(weights)
parallel, optimizer = torch.nn.parallel.DistributedDataParallel(model), torch.optim.SGD(model.parameters(), 0.01)
for step in range(first, 300):
    time.sleep(0.2 * os.path.exists("slow"))
    data = torch.randn(16, 8, generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
    optimizer.zero_grad()
    (parallel(data) - data.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    if dist.get_rank() == 0 and step % 5 == 4:
        torch.save((step + 1, model.state_dict()), "draft.pt")
        os.replace("draft.pt", "state.pt")
if dist.get_rank() == 0:
    print(f"attempt {os.environ['HPCDIST_ATTEMPT']} went from step {first} to mean weight {model.weight.mean():.2f}")
"""


@pytest.mark.soak
def test_a_ddp_script_with_its_own_checkpoints_survives_a_killed_host(slurm):
    (slurm.folder / "ddp.py").write_text(DDP)
    job = Job(slurm, nodes=3, program=["python", "ddp.py"], HPCDIST_VENV=environment("HPCDIST_TORCH_VENV"))
    job.wait((slurm.folder / "state.pt").exists)
    job.strike("kill", "n2")
    job.wait(lambda: len(job.attempts()) == 2)
    job.finish()
    output = (slurm.folder / f"job-{job.id}.out").read_text()
    assert re.search(r"attempt 1 went from step [1-9]\d* to mean weight 1.00", output), output
