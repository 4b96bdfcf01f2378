"""A sweep ends with one error and its results if a user's function leaves ranks waiting, but never if it is slow."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
FUNCTIONS = TESTS / "support" / "failing_functions.py"


def sweep(folder, function, ranks=2, **environment):
    line = f"sweep --algorithms ring,explicit:{FUNCTIONS}:{function} --sizes 1K,8K --samples 3 --json sweep.json"
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", str(ranks), "--", sys.executable, "-m", "hpcdist"]
    usual = {name: value for name, value in os.environ.items() if not name.startswith("HPCDIST_TIMEOUT")}
    environment = usual | {"PYTHONPATH": f"{TESTS}:{TESTS.parent}"} | environment
    done = subprocess.run(
        [*launch, *line.split()], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    return done, json.loads((folder / "sweep.json").read_text())


def assert_ended(done, report, code):
    assert done.returncode == code, done.stderr
    assert "Traceback" not in done.stderr
    assert "same calls" not in done.stderr
    assert "hpcdist verify explicit:" in done.stderr
    assert "# interrupted: only the sizes above" in done.stdout
    assert [row["algorithm"].startswith("explicit:") for row in report["results"] if row["wrong"]] == [True]
    assert (report["interrupted"], {row["nbytes"] for row in report["results"]}) == (True, {1024})


@pytest.mark.parametrize(
    ("function", "comment", "outside"), [("deadlocks_when_large", "never sent", 1), ("polls_for_ever", "in vain", 0)]
)
def test_a_deadlock_ends_the_sweep_and_names_the_line(tmp_path, function, comment, outside):
    done, report = sweep(tmp_path, function, HPCDIST_TIMEOUT="2")
    assert_ended(done, report, 70)
    line = next(number for number, text in enumerate(FUNCTIONS.read_text().splitlines(), 1) if comment in text)
    assert any(f"failing_functions.py:{each}" in done.stderr for each in range(line, line + 2 - outside))
    assert f"rank {outside}: waiting outside of the function" in done.stderr


def test_waiting_ranks_end_the_sweep_with_the_error(tmp_path):
    done, report = sweep(tmp_path, "leaves_rank_0_waiting", ranks=3)
    assert_ended(done, report, 1)
    assert "leaves other ranks waiting" in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize("function", ["sleeps_once", "repeats_one_call"])
def test_a_slow_function_is_measured(tmp_path, function):
    done, report = sweep(tmp_path, function, HPCDIST_TIMEOUT="2")
    assert (done.returncode, report["interrupted"]) == (0, False), done.stderr
