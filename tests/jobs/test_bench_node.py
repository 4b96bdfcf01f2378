"""All-reduce benchmarks run as real jobs on this environment's MPI library. The timings are not checked."""

import json
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from mpi4py import MPI

import hpcdist
from hpcdist.launch.launcher import maker
from hpcdist.tools.bench.allreduce.node import MPI_CASES
from hpcdist.tools.bench.allreduce.record import AllreducePart
from hpcdist.tools.bench.allreduce.task import ADDRESSED, AUTO, CALL, COPY, KINDS, LIBRARY, NAMES, REGISTERED, Task
from hpcdist.tools.bench.harness.launch import CLI
from hpcdist.tools.bench.harness.peers import FOLDERS, NEW, OLD
from hpcdist.tools.bench.harness.saved import read

pytestmark = pytest.mark.soak

NAME = maker(MPI.Get_library_version())
BENCH = [sys.executable, "-m", "hpcdist", "bench"]


@pytest.fixture
def places(tmp_path):
    """Return options that select this environment as its MPI library's peer and set the output directory."""
    (tmp_path / FOLDERS[NAME]).symlink_to(sys.prefix)
    return ["--environments", str(tmp_path), "--out", str(tmp_path / "out"), "--peers", NAME]


def node(*words):
    return ["--ranks", "2", "--no-tune", "--seconds", "0", *words]


def test_node_benchmark_measures_and_validates_all_cases(tmp_path, places):
    command = [*BENCH, "node", *places, *node("--sizes", "8,300KiB", "--rounds", "2")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    report = read(tmp_path / "out" / "bench.json", AllreducePart)
    missing = [what for what in report.parts["node"].missing if "not selected with --peers" not in what]
    assert missing == [], done.stderr
    assert report.wrong == []
    assert sorted((row.nbytes, row.round) for row in report.rows) == [(8, 0), (8, 1), (300 << 10, 0), (300 << 10, 1)]
    for row in report.rows:
        assert row.peer == NAME
        assert 3 <= row.samples <= 21
        assert set(row.us) == set(row.wrong) == set(MPI_CASES) == {LIBRARY, AUTO, REGISTERED, CALL, COPY}
        assert all(us > 0 for us in row.us.values())
        assert row.ratios["auto / library"] > 0
        assert row.chosen
    text = (tmp_path / "out" / "bench.md").read_text()
    assert "| 300 KiB |" in text
    assert "were correct in every element." in text
    assert (tmp_path / "out" / "node-2.png").exists()


@pytest.mark.parametrize(
    ("part", "cases"),
    [("algorithms", (LIBRARY, *NAMES)), ("halves", tuple(KINDS)), ("addresses", tuple(ADDRESSED))],
)
def test_algorithm_half_precision_and_address_benchmarks_measure_all_cases(tmp_path, places, part, cases):
    command = [*BENCH, part, *places, "--sizes", "4KiB", "--rounds", "1", "--seconds", "0"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    report = read(tmp_path / "out" / "bench.json", AllreducePart)
    missing = [what for what in report.parts[part].missing if "not selected with --peers" not in what]
    assert missing == [], done.stderr
    assert report.wrong == []
    (row,) = report.rows
    assert set(row.us) == set(row.wrong) == set(cases)


def test_cost_model_is_fitted_with_racks_treated_as_nodes(tmp_path):
    out, racks = tmp_path / "found.json", (1, 1, 2)
    cases = (LIBRARY, "ring", "hierarchical", AUTO)
    Task((8, 1 << 16), cases, str(out), 0.0, 1, 1, 1, 0, 0, priced=True, racks=racks).write(tmp_path / "task.json")
    ranks = [sys.executable, "-m", "hpcdist.tools.bench.allreduce.cases", str(tmp_path / "task.json")]
    done = subprocess.run(
        [sys.executable, *CLI, "run", "-n", "3", "--", *ranks], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    for each in json.loads(out.read_text())["rows"]:
        assert set(each["predicted"]) == set(cases) - {LIBRARY}
        assert all(us > 0 for us in each["predicted"].values())
        assert not any(each["wrong"].values())
        assert each["chosen"]


@pytest.mark.skipif(shutil.which("git") is None, reason="there is no git")
def test_commits_benchmark_measures_and_validates_both_commits(tmp_path, monkeypatch):
    monkeypatch.setenv("HPCDIST_COMPILED", "0")  # compiling takes a minute
    root = tmp_path / "repository"
    shutil.copytree(Path(hpcdist.__file__).parent, root / "hpcdist", ignore=shutil.ignore_patterns("__pycache__"))
    git = ["git", "-C", str(root), "-c", "user.name=n", "-c", "user.email=e"]
    for words in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message", "all"]):
        subprocess.run([*git, *words], check=True)
    what = ["--old", "HEAD", "--sizes", "8,300KiB", "--ranks", "2", "--hosts", "0", "--rounds", "1"]
    command = [sys.executable, *CLI, "bench", "commits", "--out", str(tmp_path), *what]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    report = read(tmp_path / "bench.json", AllreducePart)
    assert report.parts["commits"].missing == [], done.stderr
    assert report.wrong == []
    assert [(row.peer, row.nbytes) for row in report.rows] == [(peer, n) for peer in (OLD, NEW) for n in (8, 300 << 10)]
    assert all(row.us[AUTO] > 0 and row.us["bfloat16"] > 0 and row.chosen for row in report.rows)


def test_size_that_does_not_fit_in_memory_is_skipped(tmp_path):
    task = Task((8, 1 << 40, 64), (REGISTERED, LIBRARY), str(tmp_path / "found.json"), 0.0, 1, 1, 1, 0, 0)
    task.write(tmp_path / "task.json")
    ranks = [sys.executable, "-m", "hpcdist.tools.bench.allreduce.cases", str(tmp_path / "task.json")]
    start = [sys.executable, *CLI, "run", "-n", "2", "--", *ranks]
    done = subprocess.run(start, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads((tmp_path / "found.json").read_text())
    assert [each["nbytes"] for each in found["rows"]] == [8, 64]
    (missing,) = found["missing"]
    assert missing.startswith("1 TiB left out: ")


def test_interrupt_keeps_completed_measurements(tmp_path, places):
    command = [*BENCH, "node", *places, *node("--sizes", "8", "--rounds", "1000")]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    deadline = time.monotonic() + 100
    while not (tmp_path / "out" / "bench.json").exists():
        assert time.monotonic() < deadline
        assert process.poll() is None
        time.sleep(0.05)
    process.send_signal(signal.SIGINT)
    _, said = process.communicate(timeout=100)
    assert process.returncode == 1, said
    report = read(tmp_path / "out" / "bench.json", AllreducePart)
    assert {row.round for row in report.rows} >= {0}
    assert report.parts["node"].missing[-1] == "interrupted: the remaining measurements were skipped"
    assert "- node: interrupted" in (tmp_path / "out" / "bench.md").read_text()
    deadline = time.monotonic() + 20  # the ranks exit once they notice that their launcher has exited
    while left := [path for path in Path("/proc").glob("[0-9]*/cmdline") if _is_ours(path, str(tmp_path))]:
        assert time.monotonic() < deadline, left
        time.sleep(0.05)


def _is_ours(path, folder):
    try:
        return folder in path.read_text()
    except OSError:
        return False


@pytest.mark.parametrize(("ranks", "compiler"), [("2", "cc"), ("3", "no-such-compiler")])
def test_calls_benchmark_verifies_and_pairs_every_pattern(tmp_path, places, monkeypatch, ranks, compiler):
    monkeypatch.setenv("CC", compiler)
    from_c = shutil.which(compiler) is not None
    command = [*BENCH, "calls", *places, "--hosts", "0", "--sizes", "64,100KiB", "--rounds", "1", "--seconds", "0"]
    done = subprocess.run([*command, "--ranks", ranks], capture_output=True, text=True, check=False)
    report = read(tmp_path / "out" / "bench.json", AllreducePart)
    assert (len(report.rows), report.wrong) == (2, []), done.stderr
    assert all(len(row.ratios) == 19 + from_c and len(row.wrong) == 31 + from_c for row in report.rows)
    text = (tmp_path / "out" / "bench.md").read_text()
    assert "| allreduce, changing count |" in text
    assert text.count("| scatter |") == 2  # over the library, and the plan over the blocking call
    assert ("| allreduce / C |" in text) == from_c
    assert ("no library was called from C" in text) != from_c
