"""A mistake in a user's algorithm gives one message with the user's file and line."""

import json
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpcdist import algorithms
from hpcdist.algorithms import custom
from hpcdist.cli.main import main
from hpcdist.collectives.choose.auto import load_selection
from hpcdist.collectives.choose.preview import resolve
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.errors import ArgumentError, ScheduleError
from hpcdist.tools.verify.interleavings import check_all_modes

HEAD = """import sys
from hpcdist import Rows, Schedule, Step
from hpcdist.algorithms import ring, supports
UP, DOWN = Rows.of(1, 0, 0, reduce=True), Rows.of(0, 1, 0, reduce=False)
"""
GOOD = "def f(size):\n    return ring(size)"


def returning(value):
    return f"def f(size):\n    return {value}"


def with_steps(steps):
    return returning(f"Schedule('x', size, 1, {steps})")


# The code that follows HEAD, the line that the message names, and a part of the message.
MISTAKES = {
    "syntax": ("def f(size:", 5, "SyntaxError"),
    "file exits": ("sys.exit(3)", 5, "SystemExit: 3"),
    "raises": ("def f(size):\n    raise ValueError('needs\\n4 ranks')", 6, "ValueError: needs 4 ranks"),
    "exits": (returning("sys.exit('no')"), 6, "SystemExit: no"),
    "raises in a library": (returning("Rows.of([0, 1], [0, 1, 2], 0, reduce=True)"), 6, "ValueError"),
    "recurses": (returning("f(size)"), 6, "RecursionError"),
    "no parameter": ("def f():\n    pass", 5, "TypeError"),
    "callable object": ("class F:\n    def __call__(self, size):\n        1 / 0\nf = F()", 7, "ZeroDivisionError"),
    "returns nothing": (returning("None"), 5, "must return a Schedule, got None"),
    "float chunks": (returning("Schedule('x', size, size / 2, [])"), 5, "chunks must be an integer"),
    "no chunks": (returning("Schedule('x', size, 0, [])"), 5, "chunks must be an integer of at least 1, got 0"),
    "contract": (returning("Schedule('x', size, 1, [], 'allreduce')"), 5, "must be a Contract"),
    "generator": (with_steps("(Step.of(rows) for rows in (UP, DOWN))"), 5, "steps must be a list of Step"),
    "rows as step": (with_steps("[UP]"), 5, "step 0 must be a Step"),
    "rows as make": (with_steps("[Step(UP)]"), 5, "step 0 must be Step.of(rows) or Step(function)"),
    "list as rows": (with_steps("[Step.of([UP])]"), 6, "step 0 must consist of Rows"),
    "matrix": (with_steps("[Step.of(Rows.of([[1]], 0, 0, reduce=True))]"), 6, "one-dimensional"),
    "scalar columns": (with_steps("[Step.of(Rows(1, 0, 0, 0, 1, True))]"), 6, "must come from Rows.of"),
    "pattern": (with_steps("[Step(lambda rank: UP, [])]"), 6, "must be hashable"),
    "lazy raises": (with_steps("[Step(lambda rank: [][1])]"), 6, "IndexError"),
    "lazy takes no rank": (with_steps("[Step(lambda: UP)]"), 6, "TypeError"),
    "lazy raises for a rank": (with_steps("[Step.of(UP), Step(lambda rank: {None: DOWN}[rank])]"), 6, "KeyError"),
    "lazy omits": (
        with_steps("[Step.of(UP), Step(lambda rank: DOWN.select(slice(rank != 1)))]"),
        6,
        "make(1) omits 0->1 c0",
    ),
    "no such rank": (with_steps("[Step.of(Rows.of(9, 0, 0, reduce=True))]"), 6, "sends from a rank outside 0..1"),
    "no steps": (with_steps("[]"), 5, "0 copies"),
    "wrong sum": (with_steps("[Step.of(UP),\n Step.of(UP),\n Step.of(DOWN)]"), 7, "2 copies"),
    "unsupported": (f"@supports([4, 8])\n{GOOD}", 5, "support"),
    "no rank counts": (f"@supports\n{GOOD}", 5, "needs the rank counts"),
    "wrong rank counts": (f"@supports(4)\n{GOOD}", 5, "supports takes rank counts"),
    "rank counts raise": (f"@supports(lambda size: 1 / 0)\n{GOOD}", 5, "ZeroDivisionError"),
}


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(custom, "_given", set())
    monkeypatch.setattr(custom, "_kept", {})
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delenv(custom.ALLOW_CODE, raising=False)


def write(code, file="mine.py"):
    Path(file).parent.mkdir(exist_ok=True)
    Path(file).write_text(f"{HEAD}{code}\n")


def called(words):
    return CliRunner().invoke(main, words.split(), catch_exceptions=False)


def launched(words, directory="."):
    command = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", "hpcdist", *words.split()]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120, check=False)
    return done.returncode, done.stdout + done.stderr


def assert_one_message(output, mistake):
    _, line, part = MISTAKES[mistake]
    (message,) = (each for each in output.splitlines() if each.startswith("Error: "))
    assert f"mine.py, line {line}" in message
    assert part in message
    assert "Traceback" not in output
    assert "MPI_ABORT" not in output.upper()


@pytest.mark.parametrize("mistake", MISTAKES)
def test_verify_show_and_calls_name_the_line(mistake):
    write(MISTAKES[mistake][0])
    for command in ("verify", "show"):
        result = called(f"{command} mine.py:f -n 2")
        assert result.exit_code
        assert_one_message(result.output, mistake)
    with pytest.raises(ValueError, match=r"mine\.py") as caught:
        custom.verified("mine.py:f", 2, None)
    assert_one_message(f"Error: {caught.value}", mistake)


SWEEP = "sweep --max-bytes 8 --no-library --time-limit 0.01 --algorithms "
TRAIN = "train --data digits --epochs 1 "
SAMPLED = [(SWEEP + "ring,", "lazy raises"), (TRAIN + "--algorithm ", "wrong sum")]
JOBS = [
    pytest.param(command, mistake, marks=pytest.mark.long if (command, mistake) in SAMPLED else pytest.mark.soak)
    for command, _ in SAMPLED
    for mistake in ("syntax", "raises", "rows as step", "lazy raises", "lazy omits", "wrong sum", "unsupported")
]


@pytest.mark.digits
@pytest.mark.parametrize(("command", "mistake"), JOBS)
def test_a_job_reports_a_mistake_once(command, mistake):
    write(MISTAKES[mistake][0])
    code, output = launched(f"{command}mine.py:f")
    assert code in (1, 2)
    assert_one_message(output, mistake)


def test_show_marks_the_faulty_step_once():
    write(MISTAKES["wrong sum"][0])
    result = called("show mine.py:f -n 2")
    assert result.exit_code == 1
    assert [line for line in result.output.splitlines() if "<--" in line] == ["1: 1->0 c0+   <-- here"]


@pytest.mark.parametrize("ranks", ["[2, 4]", "range(2, 5, 2)", "lambda size: size % 2 == 0"])
def test_verify_skips_undeclared_rank_counts(ranks):
    write(f"@supports({ranks})\ndef f(size):\n    assert size == 2\n    return ring(size)")
    assert "verified for 1 sizes (2; it supports no others of 1-3)" in called("verify mine.py:f -n 1-3").output
    assert "skipped" in called("predict mine.py:f -n 3").output


def test_a_function_may_have_the_name_of_a_phase():
    write("all_gather = ring")
    assert called("verify mine.py:all_gather -n 1").exit_code == 0


@pytest.mark.parametrize("phase", ["scatter_reduce", "all_gather"])
@pytest.mark.parametrize(
    ("family", "ranks"),
    [("ring", "3"), *(pytest.param(name, "1-9", marks=pytest.mark.soak) for name in algorithms.SCATTER_REDUCE)],
)
def test_a_phase_is_verified_against_its_own_contract(family, ranks, phase):
    result = called(f"verify {family}:{phase} -n {ranks}")
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("phases", [algorithms.SCATTER_REDUCE, algorithms.ALL_GATHER])
def test_the_interleavings_of_an_incomplete_phase_are_wrong(phases):
    phase = phases["ring"](3)
    with pytest.raises(ScheduleError, match=r"ends with (a wrong sum|wrong data)"):
        check_all_modes(replace(phase, steps=phase.steps[:-1]), [0, 0, 0])


# --- selection tables ---


def write_table(file, name):
    Selection((Rule(2, 1, "float32", (Bracket(None, name),)),)).write(Path(file))


def chosen(file):
    return resolve(load_selection(file), 2, (0, 0), "float32", 8).algorithm


def test_a_file_is_found_next_to_the_table_and_needs_its_own_permission(tmp_path, monkeypatch):
    write(f"open('marker', 'w').close()\n{GOOD}", "theirs/mine.py")
    write_table("theirs/t.json", "mine.py:f")
    monkeypatch.setenv(custom.ALLOW_CODE, "mine.py:f")
    with pytest.raises(ArgumentError, match=f"HPCDIST_ALLOW_CODE={tmp_path}/theirs/mine.py:f "):
        chosen("theirs/t.json")
    assert not Path("marker").exists()
    monkeypatch.setenv(custom.ALLOW_CODE, "theirs/mine.py:f")
    assert chosen("theirs/t.json") == f"{tmp_path}/theirs/mine.py:f"


def test_permission_does_not_follow_the_working_directory(monkeypatch):
    write(GOOD, "theirs/mine.py")
    write_table("theirs/t.json", "mine.py:f")
    algorithms.allow("mine.py:f")
    monkeypatch.chdir("theirs")
    assert Selection.load("t.json").blocked == {"mine.py:f"}


@pytest.mark.parametrize("mistake", ["raises", "wrong sum", "unsupported"])
def test_an_algorithm_that_a_table_selects_is_verified(mistake):
    write(MISTAKES[mistake][0])
    write_table("t.json", "mine.py:f")
    algorithms.allow("mine.py:f")
    with pytest.raises(ArgumentError, match=r"t\.json selects") as caught:
        chosen("t.json")
    assert_one_message(f"Error: {caught.value}", mistake)


@pytest.mark.digits
@pytest.mark.soak
def test_a_tuned_table_works_from_another_directory(tmp_path, monkeypatch):
    write(GOOD, "code/mine.py")
    name = f"{tmp_path}/code/mine.py:f"
    assert launched(f"{SWEEP}mine.py:f --json s.json --tune t.json", "code")[0] == 0
    assert called("merge code/s.json --tune merged.json").exit_code == 0
    shutil.move("code/t.json", "t.json")
    for table in ("t.json", "merged.json"):
        assert json.loads(Path(table).read_text())["rules"][0]["choose"][0]["algorithm"] == name
    monkeypatch.setenv(custom.ALLOW_CODE, name)
    code, output = launched(f"{TRAIN}--selection t.json --out good")
    assert (code, "mine.py:f" in output) == (0, True), output
    write(MISTAKES["wrong sum"][0], "code/mine.py")
    assert_one_message(launched(f"{TRAIN}--selection t.json --out wrong")[1], "wrong sum")
