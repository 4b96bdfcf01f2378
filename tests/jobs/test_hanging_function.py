"""A function that hangs in a sweep's last check fails the job, which keeps its results and ranks it nowhere."""

import json
import os
import subprocess
import sys

from support.own_allreduce import OWN
from support.unsafe_allreduce import RINGS

from hpcdist.errors import HUNG


def sweep(folder, arguments):
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", sys.executable, "-m", "hpcdist"]
    usual = {name: value for name, value in os.environ.items() if not name.startswith("HPCDIST_TIMEOUT")}
    command = [*launch, *f"sweep {arguments} --samples 3".split()]
    environment = usual | {"HPCDIST_TIMEOUT": "2"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def test_an_endless_loop_ends_the_job_as_hung(tmp_path):
    done = sweep(tmp_path, f"--algorithms {OWN}hangs_at_a_remainder -b 1K -e 1K --json sweep.json")
    assert done.returncode == HUNG, done.stderr
    assert all(words in done.stderr for words in ("hang: a rank has been", "on 255 elements", "own_allreduce.py:"))
    assert "0 OK" not in done.stdout
    assert sum(bool(row["wrong"]) for row in json.loads((tmp_path / "sweep.json").read_text())["results"]) == 1


def test_a_study_stores_each_finding_with_its_sweep(tmp_path):
    functions = RINGS + "never_waits", RINGS + "waits_for_all_first"
    done = sweep(tmp_path, f"--algorithms {','.join(functions)} -b 128 -e 128 --study out --ranks 2")
    assert done.returncode == HUNG, done.stderr
    assert "unsafe_allreduce.py:37" in done.stderr
    stored = json.loads((tmp_path / "out/sweep.json").read_text())
    (left_open,) = stored["sweeps"][0]["warnings"]
    assert "never waits" in left_open
    assert {row["algorithm"] for row in stored["results"] if row["wrong"]} == {*functions}
