"""Sums after GPU memory was freed, under the UCX wheel with and without its hooks. Run these without a launcher."""

import json
import os
import subprocess
import sys

import cuda_emulation
import pytest

from hpcdist.launch import ucx
from hpcdist.util.launcher_variables import singleton_environment

pytestmark = [pytest.mark.limit(600), cuda_emulation.only, pytest.mark.skipif(not ucx.folder(), reason="needs UCX")]

REMEDY = "export UCX_RCACHE_ENABLE=n"
NO_HOOKS = {"UCX_MEMTYPE_CACHE": "n", "UCX_MEM_CUDA_HOOK_MODE": "none"}
FUNCTION = """
def add(comm, x):
    other = x.copy()
    other.device.synchronize()
    comm.Sendrecv(x, 1 - comm.rank, recvbuf=other)
    x += other
"""
# The arrays fill whole blocks of the driver. If a new allocation only shares its block with a freed one, UCX 1.22
# closes all of its mappings to open it, and crashes if a copy is still using one of them.
PROGRAM = """
import json, os
import cupy
cupy.zeros(1)
from mpi4py import MPI

os.environ["UCX_RCACHE_ENABLE"] = "n"  # too late for UCX
import hpcdist
from hpcdist import explicit
from hpcdist.collectives.plan.capabilities import gpu_for_messages

comm = MPI.COMM_WORLD

def planned(x, **settings):
    with hpcdist.plan(comm, x, algorithm="ring", **settings) as plan:
        plan()

def accept_function(_):
    hpcdist.DistributedOptimizer(comm, {"w": cupy.zeros(8, "f")}, "sgd", 1.0, algorithm="explicit:mine.py:add").close()

def is_right(reduce, value):
    x = cupy.full(1 << 20, value, "f")
    reduce(x)
    sums = set(x.get().tolist())
    del x
    comm.Barrier()
    cupy.get_default_memory_pool().free_all_blocks()
    hpcdist.release(comm)
    return reduce is accept_function or sums == {2 * value}

ways = {
    "explicit": lambda x: explicit.allreduce(comm, x),
    "function": accept_function,
    "requested": lambda x: planned(x, path="aware"),
    "plan": planned,
    "call": lambda x: hpcdist.allreduce(comm, x),
}
outcomes = {"direct messages": bool(gpu_for_messages(comm))}
for name, reduce in ways.items():
    try:
        outcomes[name] = all([is_right(reduce, value) for value in (1, 2, 3)])
    except hpcdist.ArgumentError as error:
        outcomes[name] = str(error)
if comm.rank == 0:
    with open("outcomes.json", "w") as file:  # UCX logs its retries to the standard output
        json.dump(outcomes, file)
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs Python's arguments under the wheel. The two ranks count as two nodes."""
    (tmp_path / "mine.py").write_text(FUNCTION)

    def launch(variables, *arguments):
        inherited = singleton_environment(os.environ).items()
        environment = {name: value for name, value in inherited if not name.startswith(("OMPI_MCA", "MPI4PY", "UCX_"))}
        environment |= {"HPCDIST_CUDA_AWARE": "messages", "HPCDIST_TOPOLOGY": "node=1", **variables}
        command = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--cuda-aware", "--", sys.executable, *arguments]
        done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    return launch


def test_without_hooks_each_way_is_staged_or_refused(run, tmp_path):
    done = run(NO_HOOKS, "-c", PROGRAM)
    outcomes = json.loads((tmp_path / "outcomes.json").read_text())
    assert all(REMEDY in outcomes.pop(name) for name in ("explicit", "function", "requested"))
    assert outcomes == {"plan": True, "call": True, "direct messages": False}
    assert REMEDY in done.stderr


@pytest.mark.parametrize(
    "variables", [{"UCX_MEMTYPE_CACHE": "n"}, NO_HOOKS | {"UCX_RCACHE_ENABLE": "n"}], ids=["hooks", "no cache"]
)
def test_with_hooks_or_without_the_cache_mpi_gets_gpu_memory(run, tmp_path, variables):
    done = run(variables, "-c", PROGRAM)
    assert set(json.loads((tmp_path / "outcomes.json").read_text()).values()) == {True}
    assert "staged" not in done.stderr


def test_the_doctors_child_finds_the_stale_cache(run):
    program = "from hpcdist.tools.doctor import aware; aware.MPI.COMM_WORLD.rank or print(aware.stale_cache())"
    assert REMEDY in run(NO_HOOKS, "-c", program).stdout
