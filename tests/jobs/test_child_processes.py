"""The processes that a rank starts through `multiprocessing`."""

import multiprocessing

import pytest
from support import pages

from hpcdist.checkpoint.fence import lock

SCRIPT = """
import multiprocessing, signal, time
from mpi4py import MPI
import hpcdist

def sleep(started):
    started.set()
    time.sleep(1000)

def communicate():
    assert (MPI.COMM_WORLD.size, MPI.Is_initialized()) == (2, False)
    MPI.COMM_WORLD.Barrier()

if __name__ == "__main__":
    stop = hpcdist.StopSignal(MPI.COMM_WORLD)
    for method in ("fork", "spawn", "forkserver"):
        context = multiprocessing.get_context(method)
        child = context.Process(target=sleep, args=[started := context.Event()])
        child.start()
        started.wait()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
        assert not stop.received()
    child = context.Process(target=communicate)
    child.start()
    child.join()
"""


@pytest.mark.long
def test_children_stay_out_of_mpi_and_can_be_terminated(tmp_path):
    (tmp_path / "mine.py").write_text(SCRIPT)
    output = pages.run("hpcdist run -n 2 -- python mine.py 2>&1", tmp_path)
    assert "hpcdist: a spawned worker of rank 1 uses MPI.COMM_WORLD.Barrier" in output


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_worker_that_is_forked_during_a_commit_does_not_keep_the_lock(tmp_path):
    context = multiprocessing.get_context("fork")
    done = context.Event()
    worker = context.Process(target=done.wait, daemon=True)
    with lock(tmp_path):
        worker.start()
    with lock(tmp_path, patience=0):
        assert worker.is_alive()
    done.set()
    worker.join()


@pytest.mark.long
def test_sigterm_ends_a_script_that_never_begins_the_loop_of_its_run(tmp_path):
    script = "import hpcdist, signal; run = hpcdist.Run('out'); signal.raise_signal(15); signal.pause()"
    assert pages.run(f'python -c "{script}"; echo $?', tmp_path).split() == ["143"]
