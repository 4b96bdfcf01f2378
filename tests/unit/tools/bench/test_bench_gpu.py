"""Tests of the GPU benchmark: MPS detection, report files, tables and the command."""

import json
import os
import shutil
import subprocess
import time
from importlib.util import find_spec
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hpcdist.cli.main import main
from hpcdist.tools.bench.gpu.report import KIND, Limit, Part, Record
from hpcdist.tools.bench.gpu.report import text as with_figures
from hpcdist.tools.bench.gpu.services import DAEMON, VARIABLE, mps_state
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.jobs import run_jobs
from hpcdist.tools.bench.harness.saved import Report, read
from hpcdist.util.sampling import Spread

MIB = 1 << 20
ASKED = {
    "sizes": (4096, MIB),
    "algorithms": ("ring", "shared"),
    "paths": ("staged", "aware", "peer"),
    "rounds": 5,
    "seconds": 0.01,
}


def text(made):
    return with_figures(made, {})


SHARE = Spread(0.25, 0.2, 0.5, 9)


def record(algorithm="ring", path="peer", nbytes=MIB, us=100.0, ranks=4, **fields):
    made = {
        "ranks": ranks,
        "nbytes": nbytes,
        "algorithm": algorithm,
        "path": path,
        "segment_nbytes": 4 * MIB,
        "us": Spread(us, us / 2, us * 2, 9),
        "busbw": 1.5,
        "share": SHARE,
        "to_staged": None if path == "staged" else 3.0,
        "to_library": 4.0,
        "wrong": 0,
    }
    return Record(**{**made, **fields})


def report(*records, **fields):
    machine = {
        "hosts": ["n1"],
        "cpu": "a processor",
        "cores_per_host": 2,
        "mpi": "Open MPI v5.0.0",
        "versions": {"hpcdist": "1.0"},
        "devices": {"kind": "cuda", "names": {"A GPU": 1}, "ranks_per_device": [4], "versions": {"driver": "550.1"}},
        "mps": "does not run: ranks that share a GPU take turns on it",
    }
    limits = [
        Limit(records[0].ranks, nbytes, 1500.0, 1200.0, 25.0) for nbytes in dict.fromkeys(r.nbytes for r in records)
    ]
    part = Part(["hpcdist", "x"], "2026-01-02T12:00:00+00:00", machine=machine, rows=[*limits, *records], **fields)
    return Report[Part]({"1 rank" if records[0].ranks == 1 else f"{records[0].ranks} ranks": part})


def rows(text, title):
    """Return the cells of the table under `title` as {(algorithm, path): cells}."""
    lines = text.split(f"## {title}\n\n")[1].split("\n\n")[0].splitlines()[2:]
    cells = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    return {tuple(row[:2]): row[2:] for row in cells}


# --- CUDA's Multi-Process Service ---


@pytest.fixture
def daemon(tmp_path):
    """Start a process that has the name of the MPS daemon."""
    (tmp_path / DAEMON).symlink_to(shutil.which("sleep"))
    process = subprocess.Popen([tmp_path / DAEMON, "60"])
    while not Path(f"/proc/{process.pid}/cmdline").read_bytes().startswith(os.fsencode(tmp_path)):
        time.sleep(0.01)  # wait for the exec
    yield process
    process.kill()
    process.wait()


def test_mps_is_not_running_without_daemon_and_pipe(tmp_path):
    assert mps_state({VARIABLE: str(tmp_path)}) == "does not run: ranks that share a GPU take turns on it"


def test_mps_state_is_unknown_with_a_pipe_but_no_daemon(tmp_path):
    os.mkfifo(tmp_path / "control")
    assert mps_state({VARIABLE: str(tmp_path)}).startswith(f"unknown: {tmp_path}/control exists")


def test_mps_is_running_only_if_its_pipe_is_in_the_configured_directory(tmp_path, daemon):
    assert mps_state({VARIABLE: str(tmp_path)}).startswith("does not serve these ranks")
    os.mkfifo(tmp_path / "control")
    assert mps_state({VARIABLE: str(tmp_path)}).startswith(f"runs: {DAEMON} is process {daemon.pid}")


# --- files ---


def test_report_round_trips_through_json(tmp_path):
    written = report(record(), record(path="staged"), record(share=None))
    written.write(tmp_path / "a.json")
    assert read(tmp_path / "a.json", Part) == written


@pytest.mark.parametrize(
    "text", ["", "{}", '{"version": 1, "parts": {}}', '{"version": 2, "parts": {"a": {"rows": [{}]}}}']
)
def test_invalid_report_is_rejected_with_the_file_name(tmp_path, text):
    (tmp_path / "a.json").write_text(text)
    with pytest.raises(ValueError, match=r"a\.json: "):
        read(tmp_path / "a.json", Part)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--paths", "auto"], "there is no path 'auto'; choose from staged, aware, peer"),
        (["--algorithms", "rign"], "choose from"),
        (["--sizes", "6"], "size must be a positive multiple of 4 bytes"),
        (["--ranks", "0"], "must be an integer from 1 to 200, got '0'"),
        (["--rounds", "4"], "4 is not in the range 5<=x<=1000"),
    ],
)
def test_bad_arguments_exit_with_2_and_say_what_is_allowed(flags, message):
    result = CliRunner().invoke(main, ["bench", "gpu", *flags])
    assert result.exit_code == 2
    assert message in result.output


# --- tables ---


def test_report_states_the_machine_driver_and_mps_state():
    told = text(report(record()))
    assert "1 x A GPU, driver 550.1, 2 cores of a processor, CUDA's Multi-Process Service does not run" in told
    assert "take turns on it, Open MPI v5.0.0, hpcdist 1.0." in told
    assert "    hpcdist x\n" in told


def test_every_row_shows_efficiency_relative_to_the_lower_bound():
    tree = record("tree", share=Spread(0.5, 0.2, 0.5, 9))
    told = text(report(record(), tree, record(nbytes=4 * MIB)))
    assert "| lower bound [us] | 25 | 25 |" in told
    found = rows(told, "4 ranks: efficiency")
    assert found == {("ring", "peer"): ["25 % (20 to 50)"] * 2, ("tree", "peer"): ["50 % (20 to 50)", "-"]}


def test_peer_path_is_compared_with_staged_per_algorithm_and_at_its_fastest():
    told = text(
        report(
            record("ring", "staged", us=300.0),
            record("tree", "staged", us=200.0),
            record("ring", "peer", us=100.0, to_staged=3.0),
            record("shared", "peer", us=50.0, to_staged=None),
            record("MPI_Allreduce", "staged", us=10.0, to_library=None),
            record("MPI_Allreduce", "aware", us=5.0),
        )
    )
    found = rows(told, "4 ranks: speedup over the same algorithm on the staged path")
    assert found == {("ring", "peer"): ["3.00"], ("fastest", "peer"): ["4.00"]}
    beside = rows(told, "4 ranks: speedup over MPI_Allreduce on its fastest path")
    assert ("MPI_Allreduce", "staged") not in beside
    assert beside["MPI_Allreduce", "aware"] == ["4.00"]


def test_fastest_row_is_a_dash_without_peer_results():
    found = rows(text(report(record(path="staged"))), "4 ranks: speedup over the same algorithm on the staged path")
    assert found == {("fastest", "peer"): ["-"]}


def test_single_rank_has_times_but_no_efficiency_table():
    told = text(report(record(ranks=1, share=None)))
    assert "## 1 rank: time [us]" in told
    assert "1 rank: efficiency" not in told


def test_report_lists_incorrect_and_missing_results():
    told = text(report(record(), replace(record(), wrong=7), missing=["path aware left out"]))
    assert "- 4 ranks: ring peer, 1 MiB: 7 wrong elements" in told
    assert "- 4 ranks: path aware left out" in told
    assert "were correct" not in told
    assert "All results were correct." in text(report(record()))


# --- the command ---


@pytest.mark.skipif(find_spec("cupy") is not None, reason="there is a CuPy here, and maybe a GPU")
def test_command_fails_with_a_reason_without_a_gpu(tmp_path):
    result = CliRunner().invoke(main, ["bench", "gpu", "--out", str(tmp_path / "a")])
    assert result.exit_code == 1
    assert "cannot run the GPU benchmark: " in result.output
    assert "CuPy" in result.output
    assert not list(tmp_path.iterdir())


def draft(tmp_path, program, monkeypatch):
    """Write `program` as the module `simulated` and return a draft report for it."""
    (tmp_path / "simulated.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return Draft(KIND, tmp_path / "out")


def test_failed_job_is_listed_as_missing_and_the_report_is_still_written(tmp_path, monkeypatch):
    made = draft(tmp_path, "raise SystemExit(3)", monkeypatch)
    run_jobs(made, "simulated", ASKED, [1])
    assert made.failed
    (missing,) = json.loads((tmp_path / "out" / "gpu.json").read_text())["parts"]["1 rank"]["missing"]
    assert missing.startswith("the job exited with 3")
