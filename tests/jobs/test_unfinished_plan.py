"""A program may end while a plan's thread is still in the MPI library."""

import pytest
from support import pages

SCRIPT = """
import numpy as np
from mpi4py import MPI
import hpcdist

plan = hpcdist.plan(MPI.COMM_WORLD, np.ones(1 << 22, np.float32), algorithm="mpi")
plan.start()
"""


@pytest.mark.long
@pytest.mark.parametrize("end", ["", "MPI.Finalize(); assert plan.test()"], ids=["exit", "finalize"])
def test_the_call_ends_before_mpi_does(tmp_path, end):
    (tmp_path / "mine.py").write_text(f"{SCRIPT}{end}\nprint('done')")
    assert pages.run("hpcdist run -n 3 -- python mine.py", tmp_path).count("done") == 3
