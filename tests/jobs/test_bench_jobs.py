"""The benchmarks' jobs on this environment's MPI library. The times are not checked."""

import shutil
import subprocess
import sys
from functools import partial

import pytest

from hpcdist.tools.bench import calls
from hpcdist.tools.bench.harness.jobs import rows_of
from hpcdist.tools.bench.harness.processes import HPCDIST, ProcessError
from hpcdist.tools.bench.harness.report import Stored

pytestmark = pytest.mark.soak


def test_calls_measures_every_call_under_a_launcher(tmp_path):
    launcher = tmp_path / "launcher"
    launcher.write_text(f'#!/bin/sh\nranks=$2; shift 2; exec {sys.executable} -m hpcdist run -n $ranks -- "$@"\n')
    launcher.chmod(0o755)
    options = ["--ranks", "3", "--hosts", "0", "--sizes", "100KiB", "--rounds", "1"]
    subprocess.run([*HPCDIST, "bench", "calls", *options, "--launcher", launcher, "--out", tmp_path], check=True)
    rows = Stored.read(tmp_path / "bench.json").sections["3 ranks"].rows
    from_c = ["from C"] if shutil.which("cc") else []
    assert [row["call"].removeprefix("allreduce, ") for row in rows] == [*calls.PATTERNS, *from_c, *calls.COLLECTIVES]
    assert all(row["ratio"]["median"] > 0 for row in rows)
    assert [row["call"] for row in rows if "plan over blocking call" in row] == [*calls.COLLECTIVES]


def test_a_failed_job_is_reported_after_its_rows():
    measured = []
    with pytest.raises(ProcessError, match="the job exited with"):
        measured.extend(rows_of(partial(calls.rows, settings=calls.Settings([64, -4], rounds=1, seconds=0)), 2))
    assert measured[-1]["size"] == "64 B"
