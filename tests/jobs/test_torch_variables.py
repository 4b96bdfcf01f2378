"""`hpcdist run` gives each rank torchrun's environment variables, and otherwise leaves the command as it is."""

import os
import subprocess
import sys

from hpcdist.util.launcher_variables import from_launcher


def run(*command, folder=None, **variables):
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", *command]
    return subprocess.run(launch, env=os.environ | variables, cwd=folder, capture_output=True, text=True, check=True)


def test_each_rank_gets_its_variables(tmp_path):
    script = tmp_path / "show"  # in the working directory, where mpirun also searches
    script.write_text('#!/bin/sh\necho $RANK $LOCAL_RANK $WORLD_SIZE $MASTER_ADDR "$1" $MASTER_PORT\n')
    script.chmod(0o755)
    lines = [line.rsplit(" ", 1) for line in sorted(run("show", "a  '$b", folder=tmp_path).stdout.splitlines())]
    assert [line[0] for line in lines] == ["0 0 2 127.0.0.1 a  '$b", "1 1 2 127.0.0.1 a  '$b"]
    assert int(lines[0][1]) == int(lines[1][1])


def test_the_callers_rank_is_replaced_and_other_variables_are_kept():
    own = {"RANK": "8", "WORLD_SIZE": "9", "MASTER_PORT": "1234", "odd.name": "x"}
    assert sorted(run("printenv", *own, **own).stdout.split()) == ["0", "1", "1234", "1234", "2", "2", "x", "x"]


def test_the_innermost_launcher_provides_the_variables():
    srun = {"SLURM_PROCID": "5", "SLURM_STEP_NUM_TASKS": "8", "SLURM_LOCALID": "1"}
    assert from_launcher(srun) == {"RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "1"}
    assert from_launcher(srun | {"PMI_RANK": "2", "PMI_SIZE": "3", "MPI_LOCALRANKID": "2"})["RANK"] == "2"
    pals = {"PMI_RANK": "5", "PMI_SIZE": "8", "PMI_LOCAL_RANK": "1", "PMI_LOCAL_SIZE": "4"}
    assert from_launcher(pals) == {"RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "4"}
    assert from_launcher({"SLURM_PROCID": "0", "SLURM_LOCALID": "0"}) == {}  # a batch script is not a rank
