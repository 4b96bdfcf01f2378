"""Run the checkpoint benchmark on real ranks. Its timings are not evaluated."""

import json
import signal
import subprocess
import sys
import time

import pytest
from support.commands import run_in

pytestmark = pytest.mark.soak

BENCH = [sys.executable, "-m", "hpcdist", "bench", "checkpoints", "--out", "out"]


def sections(folder):
    return json.loads((folder / "out" / "checkpoints.json").read_text())["sections"]


def test_each_operation_is_measured_at_each_size_and_the_files_are_removed(tmp_path):
    code, output = run_in(tmp_path, *BENCH, "--sizes", "4,9MiB", "--rounds", "1")  # one writer, then two
    assert code == 0, output
    operations = ["save", "background save", "restore", "blocking time of a background save"]
    found = [(row["state"], row["operation"]) for row in sections(tmp_path)["2 ranks"]["rows"]]
    assert found == [(size, operation) for size in ("4 B", "9 MiB") for operation in operations]
    assert [path.name for path in tmp_path.iterdir()] == ["out"]


def test_sigterm_writes_a_partial_report_and_removes_scratch_files(tmp_path):
    process = subprocess.Popen([*BENCH, "--ranks", "1", "--sizes", "1MiB", "--rounds", "1000"], cwd=tmp_path)
    while not [*tmp_path.glob("*/hpcdist save")]:
        assert process.poll() is None
        time.sleep(0.01)
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 1
    assert sections(tmp_path)["1 rank"]["failure"] == "it was interrupted"
    assert [path.name for path in tmp_path.iterdir()] == ["out"]
