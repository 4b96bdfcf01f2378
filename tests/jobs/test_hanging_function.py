"""A function that hangs in a sweep's last check fails the job, which keeps its results."""

import json
import subprocess
import sys

from support.own_allreduce import OWN
from support.unsafe_allreduce import RINGS

from hpcdist.errors import HUNG

WITH_SHORT_DEADLINE = """
from hpcdist.cli.main import main
from hpcdist.sweep import function_checks
function_checks.PATIENCE = 5.0
main()
"""


def sweep(folder, arguments, ranks=2):
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", str(ranks), "--", sys.executable, "-c", WITH_SHORT_DEADLINE]
    command = [*launch, *f"sweep {arguments} --samples 3".split()]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def test_the_job_ends_as_hung(tmp_path):
    done = sweep(tmp_path, f"--algorithms {OWN}hangs_at_a_remainder -b 1K -e 1K --json sweep.json")
    assert done.returncode == HUNG, done.stderr
    stored = json.loads((tmp_path / "sweep.json").read_text())
    (warning,) = stored["warnings"]
    assert warning in done.stdout
    assert "it hangs, or fails on only some ranks" in warning
    assert "on rank 1, it fails with" in warning
    assert not stored["interrupted"]
    assert sum(bool(row["wrong"]) for row in stored["results"]) == 1


def test_a_study_stores_each_warning_with_its_sweep(tmp_path):
    functions = f"{RINGS}never_waits,{RINGS}waits_for_all_first"
    done = sweep(tmp_path, f"--algorithms {functions} -b 128 -e 128 --study out --ranks 2")
    assert done.returncode == HUNG, done.stderr
    (head,) = json.loads((tmp_path / "out/sweep.json").read_text())["sweeps"]
    left_open, hang = head["warnings"]
    assert "never waits" in left_open
    assert all(words in hang for words in ("unbuffered sends", "on rank 1, it stands at", "unsafe_allreduce.py:37"))
