"""The choice of the launcher, and hpcdist in a shell that srun has started."""

import pytest
from test_jobscripts import SCRIPTS, complete

pytestmark = pytest.mark.limit(400)


def test_a_default_plugin_that_does_not_suit_the_library_is_passed_over(slurm):
    program = ["python", "-c", "from mpi4py import MPI; assert MPI.COMM_WORLD.size == 2"]
    job = slurm.submit(SCRIPTS / "job.sbatch", "--nodes=2", arguments=program, env={"SLURM_MPI_TYPE": "pmi2"})
    complete(slurm, job)
    assert "--mpi=pmix; it passed a trial step" in slurm.story(job)


def test_hpcdist_run_works_in_a_shell_under_pmix(slurm):
    program = "python", "-c", "from mpi4py import MPI; print(MPI.COMM_WORLD.size)"
    done = slurm.exec("srun", "--mpi=pmix", "--ntasks=1", "hpcdist", "run", "-n", "2", "--", *program)
    assert "".join(done.stdout.split()) == "22"


@pytest.mark.soak
def test_the_gpus_of_salloc_are_seen_from_the_login_node(slurm):
    done = slurm.exec("salloc", "--nodes=2", "--gres=gpu:2", "hpcdist", "job", "--dry-run", "hpcdist", "train")
    assert "ranks: 4 on 2 nodes, one per GPU" in done.stderr
    assert "--device cuda" in done.stdout
