"""Faults that the generated programs have found, in the drop-in and in the blocking calls beneath it."""

import json
import subprocess
import sys

import pytest
from test_no_hang import CLEAN, COMMAND, PATIENCE

BEGIN = """
import faulthandler, os, sys, time
import numpy as np
from mpi4py import MPI
faulthandler.dump_traceback_later(40, exit=True)
world = MPI.COMM_WORLD
"""
ALWAYS = ("-m", "hpcdist.dropin", "--always")


def check(program, *launcher, env=CLEAN):
    """Run a program on two ranks. Each must print "right", and nothing else."""
    command = [*COMMAND, "run", "-n", "2", "--", sys.executable, *launcher, "-c", BEGIN + program]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (done.returncode, done.stdout.count("right"), done.stderr) == (0, 2, ""), done.stderr


@pytest.mark.sampled
@pytest.mark.compiled
@pytest.mark.parametrize("is_first", [True, False], ids=["first call", "later call"])
@pytest.mark.parametrize("is_own", [True, False], ids=["hpcdist", "drop-in"])
@pytest.mark.parametrize("has_table", [False, True], ids=["no table", "table"])
def test_calls_work_in_del_at_shutdown(is_own, is_first, has_table, tmp_path):
    table = tmp_path / "table.json"
    choose = [{"max_bytes": None, "algorithm": "ring", "segment_nbytes": None}]
    rule = {"collective": "allreduce", "size": 2, "nodes": 1, "choose": choose}
    rules = [rule | {"dtype": dtype} for dtype in ("int32", "float64")]
    table.write_text(json.dumps({"hpcdist_selection": 2, "rules": rules}))
    variables = {"HPCDIST_SELECTION": str(table)} if has_table else {}
    program = f"""
from hpcdist import allreduce
def total(comm, x):
    {"allreduce(comm, x)" if is_own else "comm.Allreduce(MPI.IN_PLACE, x)"}
    return x[0]
class Late:
    def __del__(self):
        assert sys.is_finalizing()
        assert total(world, np.ones(5000, "i")) == total(world.Dup(), np.ones(3)) == 2
        os.write(1, b"right")
late = Late()
{"" if is_first else "total(world, np.ones(1))"}
"""
    check(program, *(() if is_own else ALWAYS), env=CLEAN | variables)


@pytest.mark.parametrize("is_own", [True, False], ids=["hpcdist", "drop-in"])
def test_handle_that_is_reused_at_shutdown_inherits_no_state(is_own):
    """The communicators alternate between both ranks and one, so inherited state gives a wrong sum or a hang."""
    program = f"""
from hpcdist import allreduce
def used(comm):
    for _ in range(2):
        x = np.ones(3)
        {"allreduce(comm, x)" if is_own else "comm.Allreduce(MPI.IN_PLACE, x)"}
        assert x[0] == comm.size
    return comm
class Late:
    def __del__(self):
        assert sys.is_finalizing()
        reused = 0
        for color in (world.rank, 0) * 2:
            handles = [comm.handle for comm in self.comms]
            for comm in self.comms:
                comm.Free()
            self.comms = [world.Split(color) for _ in handles]
            reused += sum(used(comm).handle in handles for comm in self.comms)
        assert world.allreduce(reused)
        os.write(1, b"right")
late = Late()
late.comms = [used(world.Dup()) for _ in range(8)]
"""
    check(program, *(() if is_own else ALWAYS))


def test_logical_reduce_takes_read_only_input_on_other_ranks_than_the_root():
    program = """
import hpcdist
x, y, z = np.frombuffer(bytes([0, 2, world.rank]), "B"), np.zeros(3, "B"), np.zeros(3, "B")
hpcdist.reduce(world, x, "land", out=y)
hpcdist.wrap(world, always=True).Reduce(x, z, MPI.LAND)
assert y.tolist() == z.tolist() == [0, world.rank == 0, 0]
print("right")
"""
    check(program)


@pytest.mark.parametrize("launcher", [ALWAYS, ()], ids=["launcher", "wrap"])
def test_first_call_works_while_idup_is_pending(launcher):
    program = f"""
import hpcdist
for turn in range(40):
    comm = {"world" if launcher else "hpcdist.wrap(world, always=True)"}.Dup()
    copy, request = comm.Idup_with_info(MPI.INFO_NULL) if turn % 4 == 3 else comm.Idup()
    if world.rank == turn % 2:  # the ranks get to different stages of the duplication
        time.sleep(0.01)
        for _ in range(turn // 2):
            request.Test()
    comm.Allreduce(MPI.IN_PLACE, x := np.ones(4))
    request.Wait()
    copy.Allreduce(MPI.IN_PLACE, x)
    assert x[0] == 4
    copy.Free()
print("right")
"""
    check(program, *launcher)


def test_set_up_starts_no_garbage_collection_under_the_lock_of_mpi4py():
    program = """
import gc
from hpcdist import allreduce
allreduce(world, x := np.ones(1))
MPI.COMM_SELF.bcast(None)
gc.callbacks.append(lambda *_: MPI.COMM_SELF.bcast(None))  # takes the same lock as a `Free` from `__del__`
for threshold in range(1, 20):
    comm = world.Dup()
    gc.set_threshold(threshold)
    allreduce(comm, x)
    gc.set_threshold(0)
    comm.Free()
print("right")
"""
    check(program)


def test_signal_does_not_cancel_the_library_call_that_follows_a_failed_check():
    program = """
import signal
class Tensor:
    def __dlpack__(self, **options):
        return x.__dlpack__(**options)
    def __dlpack_device__(self):
        return x.__dlpack_device__()
x, y, pair = np.full(2, world.rank + 1.0), np.zeros(4), MPI.DOUBLE.Create_contiguous(2).Commit()
world.Allgather(x, np.zeros(4))
signal.signal(signal.SIGALRM, signal.default_int_handler)
process = world.bcast(os.getpid())
try:
    if world.rank == 0:
        requests = [world.Irecv(bytearray(1), 1) for _ in range(2)]
        world.Send(b"1", 1)
    else:
        world.Recv(bytearray(1), 0)
        for _ in range(2):  # rank 0 acknowledges the second one only from within its call
            world.Ssend(b"1", 0)
        os.kill(process, signal.SIGALRM)
    world.Allgather(Tensor(), [y, 1, pair])
    time.sleep(30 * (world.rank == 0))
except KeyboardInterrupt:
    MPI.Request.Waitall(requests)
assert y.tolist() == [1, 1, 2, 2]
print("right")
"""
    check(program, *ALWAYS)


@pytest.mark.compiled
def test_derived_datatype_between_nodes_goes_to_the_library_before_any_program_has_run(tmp_path):
    rule = {"size": 2, "nodes": 2, "dtype": "float32", "collective": "bcast"}
    rule["choose"] = [{"max_bytes": None, "algorithm": "tree"}]
    (tmp_path / "table.json").write_text(json.dumps({"hpcdist_selection": 2, "rules": [rule]}))
    program = f"""
os.environ.update(HPCDIST_TOPOLOGY="node=1", HPCDIST_SELECTION={str(tmp_path / "table.json")!r})
world.Allreduce(MPI.IN_PLACE, np.ones(1))
rows = np.full((500, 4), world.rank + 1.0)
world.Bcast([rows, MPI.DOUBLE.Create_contiguous(4).Commit()])
assert (rows == 1).all()
print("right")
"""
    check(program, "-m", "hpcdist.dropin")


@pytest.mark.compiled
def test_scratch_memory_is_released_with_its_communicator():
    program = """
import tracemalloc
os.environ["HPCDIST_TOPOLOGY"] = "node=1"
x, y = np.ones(1 << 21), np.ones(1 << 20)
world.Reduce_scatter_block(x[:2], y[:1])
tracemalloc.start()
comm = world.Dup()
comm.Reduce_scatter_block(x, y)
comm.Allreduce(MPI.IN_PLACE, x)
assert tracemalloc.get_traced_memory()[0] > 1 << 20
comm.Free()
assert tracemalloc.get_traced_memory()[0] < 1 << 18
print("right")
"""
    check(program, *ALWAYS)
