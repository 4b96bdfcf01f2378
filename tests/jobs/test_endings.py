"""However a training job ends, it does not hang, and it keeps the saves that have returned."""

import sys

import numpy as np
import pytest
from support.commands import run_in
from support.pages import HPCDIST, ROOT

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.errors import HUNG, STOPPED

LEFT = "a rank has left the loop early"
LOST = "was not committed and is lost"
# For an abort, MPICH's launcher may report 9, from a rank that it has killed. Open MPI's may crash, with plain mpi4py
# too, if one rank is in MPI_Finalize and two are not.
MPIRUN_CRASHED = 139
EXAMPLE = ["--epochs", "50", "--checkpoints", "run/checkpoints"]
PROGRAMS = {
    "trainer": [HPCDIST, "train", "--epochs", "50", "--out", "run", "--checkpoint-every", "500", "--data"],
    "explicit": [ROOT / "jobscripts/sgd_explicit.py", *EXAMPLE],
    "optimizer": [ROOT / "jobscripts/sgd_optimizer.py", *EXAMPLE],
}
ENDINGS = {  # the exit code, a part of the output, and the programs that CI tries
    "exception": (1, "the program fails", []),
    "exception on rank 0": (1, "the program fails", ["trainer"]),
    "exception on rank 1": (1, "the program fails", ["explicit"]),
    "exit 3": (3, "", ["optimizer"]),
    "exit 0 on rank 0": (HUNG, LEFT, []),
    "exit 0 on rank 1": (HUNG, LEFT, ["explicit"]),
    "NaN": (1, "diverged", ["explicit", "optimizer"]),
    "SIGUSR1 on rank 1": (STOPPED, "", ["explicit"]),
    "SIGTERM on rank 0": (STOPPED, "", ["optimizer"]),
    "SIGINT on rank 1": (STOPPED, "", []),
}
PRELUDE = """
import sys, threading, time
from pathlib import Path
import numpy as np
from mpi4py import MPI
import hpcdist
from hpcdist import explicit
from hpcdist.checkpoint import PerRank, Store, pending, saving
from hpcdist.mpi import deadlock
from hpcdist.util import watchdog
watchdog.DEADLOCK_POLL_SECONDS = 0.05
comm = MPI.COMM_WORLD
x = np.zeros(100_000)
"""


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


def launch(folder, ranks, *arguments, **variables):
    return run_in(folder, HPCDIST, "run", "-n", str(ranks), "--", sys.executable, *arguments, **variables)


def run_program(folder, ranks, text, *before, **variables):
    (folder / "program.py").write_text(PRELUDE + text)
    return launch(folder, ranks, *before, "program.py", **variables)


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("data")
    assert run_in(folder, sys.executable, ROOT / "jobscripts/make_data.py", "rings.h5")[0] == 0
    return folder / "rings.h5"


@pytest.mark.parametrize(
    ("program", "ending"),
    [
        pytest.param(program, ending, marks=pytest.mark.long if program == "explicit" else ())
        if program in in_ci
        else soak(program, ending)
        for program in PROGRAMS
        for ending, (_, _, in_ci) in ENDINGS.items()
    ],
)
def test_every_ending_keeps_the_last_good_checkpoint(tmp_path, data, program, ending):
    code, output = launch(tmp_path, 2, ROOT / "tests/support/ending_job.py", *PROGRAMS[program], data, ENDING=ending)
    expected_code, text, _ = ENDINGS[ending]
    assert code == expected_code, output
    assert text in output
    assert LOST not in output
    checkpoints = [inspect(path) for path in committed(tmp_path / "run/checkpoints")]
    assert [checkpoint.step for checkpoint in checkpoints] == ([500, 501] if code == STOPPED else [500])
    assert all(np.isfinite(values).all() for values in read(checkpoints[-1]).values())


SET_UP = {
    "optimizer": "optimizer = hpcdist.DistributedOptimizer(comm, {'w': x.copy()}, 'adam', 0.1, shard=True)",
    "store": "store = Store(comm, 'saved'); store.save(1, {'x': x}, {})",
    "stop": "stop = hpcdist.StopSignal(comm)",
    "average": "average = hpcdist.plan(comm, x, op='avg')",
}


@pytest.mark.parametrize(
    ("ranks", "step", "after"),
    [
        (2, "optimizer.step({'w': x})", "store.close()"),
        soak(3, "optimizer.step({'w': x})", "optimizer.close()"),
        soak(2, "optimizer.step({'w': x})", "hpcdist.allreduce(comm, x)"),
        soak(2, "optimizer.step({'w': x})", "stop.received()"),
        soak(3, "stop.received()", "store.save(2, {'x': x}, {})"),
        soak(2, "average()", ""),
        soak(2, "store.wait(); store.newest()", ""),
        soak(3, "hpcdist.allreduce(comm, x)", "MPI.Finalize()"),
        soak(4, "explicit.ring_scatter_reduce(comm, x)", ""),
        soak(3, "explicit.allreduce(comm, x, 'binary_blocks')", ""),
        soak(3, "explicit.halving_doubling_scatter_reduce(comm, x)", "store.close()"),
    ],
)
def test_rank_that_leaves_the_loop_ends_the_job(tmp_path, ranks, step, after):
    lines = [line for name, line in SET_UP.items() if name in step + after]
    lines += ["deadlock.SETTLE_SECONDS = 1", f"for _ in range(2 if comm.rank == 1 else 9): {step}", after]
    code, output = run_program(tmp_path, ranks, "\n".join(lines))
    assert code in (HUNG, 9) or (code == MPIRUN_CRASHED and ranks > 2 and f"Errorcode: {HUNG}" in output), output
    assert LEFT in output
    assert "store" not in step + after or committed(tmp_path / "saved")


def test_finished_rank_does_not_end_a_job_whose_other_ranks_are_slow(tmp_path):
    program = """
hpcdist.barrier(comm)
pair = comm.Split(comm.rank == 2)
hpcdist.barrier(pair)
search, searches = watchdog.WATCHDOG.deadlock, []

def counted():
    searches.append(search())
    Path(f"search-{comm.rank}-{len(searches)}").touch()
    return searches[-1]

watchdog.WATCHDOG.deadlock = counted
while comm.rank == 1 and not Path("search-0-4").exists():
    time.sleep(0.01)
hpcdist.allreduce(pair, x)
"""
    code, output = run_program(tmp_path, 3, program)
    assert code == 0, output


@pytest.mark.soak
@pytest.mark.parametrize("layout", ["shards", "single"])
@pytest.mark.parametrize("ending", ["1 / comm.rank", "sys.exit(comm.rank)", "MPI.Finalize()"])
def test_two_stores_without_with_commit_sharded_state_under_mpi4py(tmp_path, layout, ending):
    program = f"""
for name in "ab":
    Store(comm, name, layout={layout!r}).save(1, {{"x": PerRank(x)}}, {{}})
{ending}
"""
    before = "-m", "mpi4py", ROOT / "tests/support/ending_job.py"
    _, output = run_program(tmp_path, 2, program, *before, ENDING="")
    assert all(committed(tmp_path / name) for name in "ab"), output
    assert LOST not in output


@pytest.mark.sampled
def test_exception_waits_for_a_store_of_another_rank_and_calls_the_programs_hook(tmp_path):
    program = """
sys.excepthook = lambda *_: comm.Abort(5)
if comm.rank == 0:
    Store(MPI.COMM_SELF, "saved").save(1, {"x": x}, {})
hpcdist.barrier(comm)
assert comm.rank == 0
comm.Barrier()
"""
    code, output = run_program(tmp_path, 2, program, ROOT / "tests/support/ending_job.py", ENDING="")
    assert code == 5, output
    assert committed(tmp_path / "saved")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("write", "patience", "reason"),
    [("open('absent')", 60, "rank 1: [Errno 2]"), ("threading.Event().wait()", 0.2, "have not grown")],
)
def test_lost_save_is_reported(tmp_path, write, patience, reason):
    program = f"""
pending.PATIENCE = {patience}
if comm.rank == 1:
    saving.BackgroundSave._write = lambda self: {write}
Store(comm, "saved").save(1, {{"x": PerRank(x)}}, {{}})
"""
    code, output = run_program(tmp_path, 2, program)
    assert code == 1, output
    assert output.count(LOST) == 2
    assert reason in output


FAILING_WRITE = "saving.BackgroundSave._write = lambda self: open('absent')\n"
SAVE = "Store(comm, 'saved').save(1, {'x': x})"


@pytest.mark.parametrize(
    ("ending", "before"),
    [
        (SAVE, ["-m", "mpi4py"]),
        (f"def last(): {SAVE}", []),
        soak(f"{SAVE}; MPI.Finalize(); sys.exit(0)", []),
        soak(f"{SAVE}; sys.exit(hpcdist.STOPPED)", []),
    ],
)
def test_lost_save_fails_a_single_process_after_its_exit_handlers(tmp_path, ending, before):
    handlers = "import atexit\natexit.register(print, 'handled')\natexit.register(lambda: last())\nlast = tuple"
    (tmp_path / "program.py").write_text(handlers + PRELUDE + FAILING_WRITE + ending)
    code, output = run_in(tmp_path, sys.executable, *before, "program.py")
    assert code == 1, output
    assert LOST in output
    assert "handled" in output


@pytest.mark.sampled
def test_directory_that_is_moved_after_the_commit_is_no_loss(tmp_path):
    program = """
store = Store(comm, "saved")
store.save(1, {"x": x})
while store._saving.is_running:
    time.sleep(0.01)
if comm.rank == 0:
    Path("saved").rename("final")
comm.Barrier()
"""
    code, output = run_program(tmp_path, 2, program)
    assert code == 0, output
    assert committed(tmp_path / "final")


@pytest.mark.long
@pytest.mark.sampled
@pytest.mark.parametrize("example", ["explicit", "optimizer"])
def test_a_finished_example_reports_that_it_trains_nothing(tmp_path, data, example):
    def train(*options):
        code, output = launch(tmp_path, 2, ROOT / f"jobscripts/sgd_{example}.py", data, *options)
        assert code == 0, output
        return output

    assert "resumed from step 0" in train("--epochs=1")
    assert "resumed from step" in train("--epochs=2")
    for epochs in (2, 1):
        output = train(f"--epochs={epochs}", "--algorithm=binary_blocks")
        assert output.count(f"nothing to train: checkpoints-{example} holds a finished run") == 1
        assert "give --checkpoints another folder" in output
        assert "resumed from step" not in output


OVERLAPPED = """
from hpcdist.util import call_thread
call_thread.EXIT_PATIENCE = 0.2
optimizer = hpcdist.DistributedOptimizer(
    comm, {"a": x.copy(), "b": x.copy()}, "sgd", 0.1, algorithm="explicit:ring", bucket_bytes=1
)
optimizer.step({"a": x, "b": x})
"""


@pytest.mark.parametrize("ranks", ["[0]", soak("[0, 1]")])
@pytest.mark.parametrize("ending", ["", soak("MPI.Finalize()")])
def test_a_bucket_of_explicit_code_in_flight_does_not_disturb_the_exit(tmp_path, ranks, ending):
    program = f"{OVERLAPPED}if comm.rank in {ranks}: optimizer.ready('b', x)\n{ending}"
    assert run_program(tmp_path, 2, program, HPCDIST_TOPOLOGY="node=1") == (0, "")


@pytest.mark.long
def test_rank_that_leaves_overlapped_explicit_code_ends_the_job(tmp_path):
    program = f"{OVERLAPPED}deadlock.SETTLE_SECONDS = 1\nif comm.rank: optimizer.step({{'a': x, 'b': x}})"
    code, output = run_program(tmp_path, 2, program, HPCDIST_TOPOLOGY="node=1")
    assert code in (HUNG, 9), output
    assert LEFT in output


@pytest.mark.long
def test_a_bucket_of_explicit_code_is_no_hang_while_the_program_computes(tmp_path):
    program = """
if comm.rank == 0:
    optimizer.ready("b", x)
    while not any(isinstance(thing, Partners) and thing.awaited for thing in [*watchdog.WATCHDOG._watched]):
        time.sleep(0.01)
    assert watchdog.WATCHDOG.waits() == watchdog.WATCHDOG.needs(()) == []
comm.Barrier()
optimizer.step({"a": x, "b": x} if comm.rank else {"a": x})
"""
    text = f"from hpcdist.mpi.partners import Partners{OVERLAPPED}{program}"
    assert run_program(tmp_path, 2, text, HPCDIST_TOPOLOGY="node=1") == (0, "")
