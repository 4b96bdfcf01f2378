"""Tests of the multi-rank pytest plugin: a failure on one rank fails the test on all ranks, and no test hangs."""

import shutil
import sys
from pathlib import Path

import pytest
from support.commands import run_in

TESTS = Path(__file__).parents[1]
COMMAND = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--"]
PYTEST = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--with-mpi", "--color=no", "mpi"]
BEGIN = "import pytest\nfrom mpi4py import MPI\nCOMM = MPI.COMM_WORLD\npytestmark = pytest.mark.mpi\n"


@pytest.fixture
def run(tmp_path):
    """Return a function that runs test source on two ranks under the plugin and returns (exit code, output)."""

    def run_tests(program, limit="60"):
        (tmp_path / "mpi").mkdir()
        shutil.copy(TESTS / "conftest.py", tmp_path)
        shutil.copytree(TESTS / "support", tmp_path / "support")
        shutil.copy(TESTS / "support" / "ranks.py", tmp_path / "mpi" / "conftest.py")
        (tmp_path / "mpi" / "test_it.py").write_text(BEGIN + program)
        (tmp_path / "pytest.ini").write_text("[pytest]\n")
        return run_in(tmp_path, *COMMAND, *PYTEST, HPCDIST_TEST_TIMEOUT=limit)

    return run_tests


def test_pass_on_all_ranks_is_reported_once(run):
    code, output = run("def test_it(tmp_path):\n    assert COMM.allreduce(1) == 2\n")
    assert code == 0, output
    assert output.count("1 passed") == 1


def test_failure_on_one_rank_fails_on_all_and_shows_its_report(run):
    code, output = run(
        "def test_it():\n    assert COMM.allreduce(1) != 2 or COMM.rank == 0, 'not so here'\n"
        "def test_next():\n    COMM.Barrier()\n"
    )
    assert code == 1, output
    assert "rank 1 of 2:" in output
    assert "AssertionError: not so here" in output
    assert "1 failed, 1 passed" in output


@pytest.mark.long
def test_a_fixture_that_fails_on_one_rank_fails_the_test_on_all(run):
    code, output = run(
        "@pytest.fixture\ndef half():\n    assert COMM.rank == 0\n"
        "def test_it(half):\n    COMM.Barrier()\ndef test_next():\n    COMM.Barrier()\n"
    )
    assert code == 1, output
    assert "1 passed, 1 error" in output


@pytest.mark.long
def test_skip_on_only_one_rank_fails_the_test(run):
    code, output = run("def test_it():\n    COMM.rank or pytest.skip('alone')\n")
    assert code == 1, output
    assert "rank 0 of 2:\nskipped here" in output
    assert "rank 1 of 2:\npassed here" in output


@pytest.mark.long
def test_failure_while_another_rank_is_blocked_aborts_the_job_with_the_report(run):
    code, output = run("def test_it():\n    assert COMM.rank, 'the first gives up'\n    COMM.recv(source=0)\n")
    assert code != 0
    assert "test_it failed here while other ranks are stuck in it" in output
    assert "the first gives up" in output


@pytest.mark.long
def test_mpi_deadlock_times_out_and_shows_the_blocked_line(run):
    code, output = run("def test_it():\n    COMM.recv(source=1 - COMM.rank)\n", limit="4")
    assert code != 0
    assert "Timeout" in output
    assert 'test_it.py", line 6 in test_it' in output


@pytest.mark.long
def test_ranks_that_collect_different_tests_report_the_mismatch(run):
    code, output = run("if COMM.rank:\n    def test_one():\n        pass\nelse:\n    def test_two():\n        pass\n")
    assert code == 1, output
    assert "rank 0 collected mpi/test_it.py::test_two where rank 1 collected mpi/test_it.py::test_one" in output
