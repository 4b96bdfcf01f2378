"""A sample of the generated mpi4py programs. `make generated-programs` runs 2,000 of them."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
@pytest.mark.compiled
def test_generated_programs_give_the_results_of_plain_mpi4py(tmp_path):
    # These seeds span two blocks: `wrap` with `always` on one node, and HPCDIST_DROPIN with the report and a table.
    command = [sys.executable, "-m", "generated_programs", "52", "18", "--no-split", "--out", str(tmp_path)]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "served calls" in done.stdout
