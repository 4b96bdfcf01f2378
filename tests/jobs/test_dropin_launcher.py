"""`python -m hpcdist.dropin` runs unmodified mpi4py scripts."""

import json
import re
import subprocess
import sys

import pytest
from test_no_hang import CLEAN, COMMAND, PATIENCE

DROPIN = [sys.executable, "-m", "hpcdist.dropin"]
SCRIPT = """
import sys
assert __name__ == "__main__" and sys.argv[1:] == ["--report", "7"]
assert "numpy" not in sys.modules and "mpi4py.MPI" not in sys.modules
import mpi4py
mpi4py.rc.initialize = mpi4py.rc.finalize = False
from mpi4py import MPI
assert "numpy" not in sys.modules and not MPI.Is_initialized()
MPI.Init()

import pickle, threading
import numpy as np, psutil
from neighbour import ANSWER

def state():
    ports = [each for each in psutil.Process().net_connections() if each.status == "LISTEN"]
    return len(ports), threading.active_count(), sys.excepthook

comm, before = MPI.COMM_WORLD, state()
assert pickle.loads(pickle.dumps(comm)) is comm and type(comm) is MPI.Intracomm
assert pickle.loads(pickle.dumps(MPI.Intracomm(comm))) == comm
comm.free()
x = np.ones(4)
for each in (comm, MPI.Comm.f2py(comm.py2f()) if comm.rank else comm, comm.Create_cart([2])):
    each.Allreduce(MPI.IN_PLACE, x)
comm.unwrapped.Allreduce(MPI.IN_PLACE, x, MPI.MAX)
comm.Bcast(x)
comm.Ibcast(x).Wait()
if comm.rank == 0:
    print("sum", x[0], ANSWER, "undisturbed" if state() == before else "watched", flush=True)
MPI.Finalize()
"""


def run(command, folder, **variables):
    return subprocess.run(
        command, cwd=folder, env=CLEAN | variables, capture_output=True, text=True, timeout=PATIENCE, check=False
    )


@pytest.mark.compiled
@pytest.mark.parametrize(
    ("launcher", "variables", "bcast", "state"),
    [
        ([*DROPIN, "--report"], {}, "MPI: faster", "undisturbed"),
        ([sys.executable], {"HPCDIST_DROPIN": "always,report", "HPCDIST_TIMEOUT": "100"}, "hpcdist", "watched"),
    ],
    ids=["by the launcher", "by the variable, always, with the watchdog"],
)
def test_script_runs_unmodified_and_the_report_counts_its_calls(tmp_path, launcher, variables, bcast, state):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "script.py").write_text(SCRIPT)
    (tmp_path / "code" / "neighbour.py").write_text("ANSWER = 42")
    done = run([*COMMAND, "run", "-n", "2", "--", *launcher, "code/script.py", "--report", "7"], tmp_path, **variables)
    assert done.returncode == 0, done.stderr
    assert f"sum 8.0 42 {state}" in done.stdout
    rows = re.findall(r"^(\w+) +(\w.*\w) +(\d+) +(\d+) B +[\d.]+ ms +[\d.]+ %$", done.stderr, re.MULTILINE)
    assert sorted(rows) == [
        ("Allreduce", "hpcdist", "3", "96"),
        ("Bcast", bcast, "1", "32"),
        ("Ibcast", "MPI: not covered", "1", "32"),
    ], done.stderr
    assert re.search(r"Collectives took [\d.]+ % of the [\d.]+ s", done.stderr)
    assert "hpcdist.dropin: rank 1: Collectives took" in done.stderr


@pytest.mark.compiled
@pytest.mark.parametrize(("size", "rules"), [(2, "Allreduce of 4-byte elements."), (64, "none, because")])
def test_report_lists_the_rules_of_the_selection_table_that_fit_the_ranks(tmp_path, size, rules):
    rule = {"size": size, "nodes": 1, "dtype": "float32", "choose": [{"max_bytes": None, "algorithm": "ring"}]}
    (tmp_path / "table.json").write_text(json.dumps({"hpcdist_selection": 2, "rules": [rule]}))
    program = "import numpy; from mpi4py import MPI; MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, numpy.ones(4))"
    command = [*COMMAND, "run", "-n", "2", "--", *DROPIN, "--report", "-c", program]
    assert f"Rules of table.json in effect: {rules}" in run(command, tmp_path, HPCDIST_SELECTION="table.json").stderr


def test_report_option_explains_why_a_program_without_mpi4py_gets_no_report(tmp_path):
    assert "counts only calls of mpi4py" in run([*DROPIN, "--report", "-c", "pass"], tmp_path).stderr
    assert run([sys.executable, "-c", "pass"], tmp_path, HPCDIST_DROPIN="report").stderr == ""


def test_python_without_a_gil_keeps_it_off_and_says_that_nothing_is_served(tmp_path):
    program = """
import sys
sys._is_gil_enabled = lambda: False
from mpi4py import MPI
assert not [name for name in sys.modules if name.startswith("hpcdist.kernels")]
"""
    done = run([*DROPIN, "-c", program], tmp_path)
    assert (done.returncode, "all calls go to the MPI library" in done.stderr) == (0, True)


def test_run_warns_if_python_will_not_read_the_variable(tmp_path):
    program = "import site; site.getsitepackages = list; from hpcdist.cli.main import main; main()"
    arguments = "run", "--dry-run", "-n", "2", "true"
    assert "has no effect" in run([sys.executable, "-c", program, *arguments], tmp_path, HPCDIST_DROPIN="1").stderr
    assert run([*COMMAND, *arguments], tmp_path, HPCDIST_DROPIN="1").stderr == ""


def test_program_that_is_never_served_loads_neither_numpy_nor_the_collectives(tmp_path):
    program = """
import array, sys
from mpi4py import MPI
comm, x = MPI.COMM_WORLD, array.array("d", [1, 2])
comm.Barrier(), comm.Bcast(x), comm.Reduce(x, x[:]), comm.Allreduce(MPI.IN_PLACE, x, MPI.MAX), comm.allreduce(1)
assert not {"numpy", "hpcdist.collectives"} & sys.modules.keys()
"""
    done = run([*COMMAND, "run", "-n", "2", "--", *DROPIN, "-c", program], tmp_path)
    assert done.returncode == 0, done.stderr


DESCRIBE = """
import atexit, os, pickle, sys
class State: pass
print(sys.argv, sys.path[:2], sorted(os.environ), type(__builtins__), sorted(globals()))
print([globals().get(name) for name in ("__name__", "__file__", "__package__", "__doc__")], __spec__ and __spec__.name)
atexit.register(lambda: print(pickle.dumps(State())))
"""


@pytest.mark.parametrize("program", [["code/__main__.py"], ["code"], ["-m", "code.__main__"], ["-c", DESCRIBE]])
def test_program_sees_what_it_sees_without_the_launcher(tmp_path, program):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "__init__.py").touch()
    (tmp_path / "code" / "__main__.py").write_text(DESCRIBE)
    launched = {"PMI_RANK": "0", "PMI_SIZE": "1", "MPI_LOCALRANKID": "0"}
    launched |= {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0"}  # the only variables that the launcher would add
    plain, found = (run([*python, *program, "-x"], tmp_path, **launched) for python in ([sys.executable], DROPIN))
    assert (plain.returncode, plain.stderr) == (0, "")
    assert (found.returncode, found.stdout, found.stderr) == (0, plain.stdout, "")


def test_program_can_read_its_rank_without_importing_torch(tmp_path):
    program = "import os; print(os.environ['RANK'])"
    done = run([*DROPIN, "-c", program], tmp_path, PMI_RANK="3", PMI_SIZE="4", MPI_LOCALRANKID="0")
    assert done.stdout == "3\n", done.stderr


def test_invalid_variable_is_an_error_when_mpi_is_imported(tmp_path):
    program = "import mpi4py; mpi4py.rc.initialize = False; print('started'); from mpi4py import MPI"
    done = run([sys.executable, "-c", program], tmp_path, HPCDIST_DROPIN="yes")
    assert (done.returncode, done.stdout) == (1, "started\n")
    assert "HPCDIST_DROPIN must be 0, 1, torch, or a list of always, report and reproducible, not 'yes'" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (["-c", "raise SystemExit(3)"], 3, ""),
        (["--report"], 2, "name the program to run"),
        (["missing.py"], 2, "the script missing.py does not exist"),
        (["--fast", "script.py"], 2, "unrecognized arguments: --fast"),
    ],
)
def test_exit_code_and_usage_errors(tmp_path, arguments, code, said):
    done = run([*DROPIN, *arguments], tmp_path)
    assert (done.returncode, said in done.stderr) == (code, True), done.stderr
