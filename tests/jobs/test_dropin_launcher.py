"""`python -m hpcdist.dropin` runs unmodified mpi4py scripts."""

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
assert pickle.loads(pickle.dumps(comm)) is comm
x = np.ones(4)
for _ in range(3):
    comm.Allreduce(MPI.IN_PLACE, x)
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
    ("flags", "variables", "bcast", "state"),
    [([], {}, "0 +1", "undisturbed"), (["--always"], {"HPCDIST_TIMEOUT": "100"}, "1 +0", "watched")],
    ids=["default", "always, with the watchdog"],
)
def test_script_runs_unmodified_and_the_report_counts_its_calls(tmp_path, flags, variables, bcast, state):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "script.py").write_text(SCRIPT)
    (tmp_path / "code" / "neighbour.py").write_text("ANSWER = 42")
    program = [*DROPIN, *flags, "--report", "code/script.py", "--report", "7"]
    done = run([*COMMAND, "run", "-n", "2", "--", *program], tmp_path, **variables)
    assert done.returncode == 0, done.stderr
    assert f"sum 8.0 42 {state}" in done.stdout
    rows = rf"Allreduce +3 +0 +0 +0\nBcast +{bcast} +0 +0\nIbcast +0 +0 +0 +1\ntotal"
    assert len(re.findall(rows, done.stderr)) == 1, done.stderr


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
