"""An exit handler may restore, or repeat the last save, although Python's thread pools have shut down by then."""

import pytest
from support import pages

SCRIPT = """
import atexit
import numpy as np
from mpi4py import MPI
from hpcdist.checkpoint import Store

store = Store(MPI.COMM_SELF, "saved")
store.save(1, {"w": np.ones(1 << 20)}, wait=True)

@atexit.register
def last():
    store.save(1, {"w": np.ones(1 << 20)})
    store.restore_newest(state := {"w": np.zeros(1 << 20)})
    print(state["w"].min())
"""


@pytest.mark.long
def test_a_state_of_several_rounds_is_read_in_an_exit_handler(tmp_path):
    (tmp_path / "mine.py").write_text(SCRIPT)
    assert pages.run("python mine.py", tmp_path).split() == ["1.0"]
