"""Run a job in which sends from read-only pages fail as they do over verbs; see strict_sends.c."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.commands import run_in

TESTS = Path(__file__).parents[1]


def run_with_strict_sends(folder, size, program, ranks_per_node=1, **variables):
    """Run the file `program` on `size` ranks, and check that it succeeds."""
    if not Path(sys.prefix, "lib/libmpi.so.40").exists():
        pytest.skip("needs the Open MPI wheel")
    library = folder / "strict_sends.so"
    subprocess.run(["cc", "-shared", "-fPIC", Path(__file__).with_suffix(".c"), "-o", library, "-ldl"], check=True)
    launcher = sys.executable, "-m", "hpcdist", "run", "-n", str(size), "--"
    rank = "env", f"LD_PRELOAD={library}", "timeout", "90", sys.executable, program
    variables |= {"HPCDIST_TOPOLOGY": f"node={ranks_per_node}", "PYTHONPATH": f"{TESTS.parent}:{TESTS}"}
    code, output = run_in(folder, *launcher, *rank, **variables)
    assert code == 0, output
