"""A function that hangs in a sweep's last check costs neither the results nor the exit code."""

import json
import subprocess
import sys

import pytest
from support.own_allreduce import OWN

WITH_SHORT_DEADLINE = """
from hpcdist.cli.main import main
from hpcdist.sweep import function_checks
function_checks.PATIENCE = 5.0
main()
"""


@pytest.mark.parametrize(("others", "code"), [("", 0), pytest.param(f",{OWN}multiplies", 1, marks=pytest.mark.soak)])
def test_the_job_ends_with_the_sweeps_own_code(tmp_path, others, code):
    sweep = f"sweep --algorithms {OWN}hangs_at_a_remainder{others} -b 1K -e 1K --samples 3 --json sweep.json"
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", sys.executable, "-c", WITH_SHORT_DEADLINE]
    done = subprocess.run([*launch, *sweep.split()], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    assert "it hangs, or fails on only some ranks" in done.stdout
    assert "on rank 1, it fails with" in done.stdout
    assert not json.loads((tmp_path / "sweep.json").read_text())["interrupted"]
