"""Commands that a new user tries first: the usual forms of pytest, and a sweep of a faulty function."""

import sys

import pytest
from support.commands import run_in
from support.pages import HPCDIST, ROOT

COLLECT = (sys.executable, "-m", "pytest", "--collect-only", "-qq", "-p", "no:cacheprovider")
ON_TWO = (HPCDIST, "run", "-n", "2", "--")
FAULTY = """
import sys
def allreduce(comm, buffer):
    if comm.rank == 1:
        {fault}
    comm.Barrier()
"""


def folders(output):
    return {line.split("/")[1] for line in output.splitlines() if line.startswith("tests/")}


@pytest.mark.long
def test_plain_pytest_selects_the_tests_for_one_process():
    code, output = run_in(ROOT, *COLLECT)
    assert (code, folders(output)) == (0, {"compat", "jobs", "unit"})


@pytest.mark.long
def test_pytest_under_a_launcher_selects_the_tests_for_several_ranks():
    code, output = run_in(ROOT, *ON_TWO, *COLLECT, "--with-mpi")
    assert (code, folders(output)) == (0, {"mpi"})
    assert output.count("tests/mpi/test_explicit.py") == 1  # only rank 0 reports
    assert not folders(run_in(ROOT, *ON_TWO, *COLLECT, "--with-mpi", __file__)[1])
    assert "run `python -m pytest --with-mpi`" in run_in(ROOT, *ON_TWO, *COLLECT)[1]


@pytest.mark.parametrize("fault", ["raise KeyError", pytest.param("sys.exit(0)", marks=pytest.mark.long)])
def test_a_function_that_fails_on_one_rank_ends_the_sweep_and_names_its_line(tmp_path, fault):
    (tmp_path / "mine.py").write_text(FAULTY.format(fault=fault))
    options = "--algorithms", "ring,explicit:mine.py:allreduce", "-b", "4K", "-e", "16K", "-f", "4"
    code, output = run_in(tmp_path, *ON_TWO, HPCDIST, "sweep", *options)
    assert code == 1
    assert "mine.py, line 5: " in output
