"""MPI keeps a peer's freed memory mapped, so hpcdist keeps and reuses the blocks that MPI has seen.

The tests have most force under `make test-cuda-aware` and `hpcdist run --cuda-aware`, whose libraries map memory.
"""

import gc
import os
import random

import cuda_emulation
import gpus
import numpy as np
import pytest
from cuda_emulation import counters, counting
from gpus import cupy
from mpi4py import MPI
from support import sweep_cases

import hpcdist
from hpcdist import explicit
from hpcdist.collectives.choose import decide
from hpcdist.device import cuda
from hpcdist.device.accelerator import keeping_blocks
from hpcdist.device.ipc_handles import AlreadyMappedError
from hpcdist.device.paths import AUTO, AWARE, PEER, STAGED
from hpcdist.device.transfers import restore_into
from hpcdist.errors import ArgumentError
from hpcdist.sweep import measure, memory, paths
from hpcdist.sweep.run import Sweep
from hpcdist.sweep.shapes import Shape, run_on

pytestmark = [pytest.mark.mpi(min_size=2), cuda_emulation.only, pytest.mark.usefixtures("known_awareness")]
sample = pytest.mark.gpu_sample
aware = pytest.mark.skipif(not gpus.IS_AWARE, reason="needs a CUDA-aware MPI")

WORLD = MPI.COMM_WORLD
RANK, SIZE = WORLD.rank, WORLD.size
TOTAL = SIZE * (SIZE + 1) // 2
MIB = 1 << 20
NEXT_PATH = AWARE if gpus.IS_AWARE else STAGED
ALGORITHMS = ("ring", "halving_doubling", "binary_blocks")
SEEDS = [*map(int, os.environ.get("GENERATED_MEMORY_SEEDS", "").split())]  # of the long form
PROGRAMS = [pytest.param(0, 20, marks=sample), *((seed, 300) for seed in SEEDS)]  # seed, and half of the steps
POOLS = []  # freeing them would leave old mappings to later tests


@pytest.fixture(autouse=True)
def own_pools(monkeypatch):
    """Start with empty pools, so that the counts do not depend on earlier tests."""
    gc.collect()
    pools = cupy.cuda.MemoryPool(gpus.GPU._new_block), cupy.cuda.MemoryPool()
    POOLS.append(pools)
    monkeypatch.setattr(gpus.GPU, "_pool", pools[0])
    monkeypatch.setattr(cupy, "get_default_memory_pool", lambda: pools[1])
    monkeypatch.setattr(paths, "_why_no_nccl", lambda *_: "these tests do without it")
    with cupy.cuda.using_allocator(pools[1].malloc):
        yield


@pytest.fixture
def comm():
    """Provide a communicator whose end frees no device memory."""
    duplicate = WORLD.Dup()
    yield duplicate
    with keeping_blocks():
        duplicate.Free()


def may_have_old_mappings():
    """Return whether an earlier test may have closed the peer path. Nothing makes MPI drop its mappings."""
    return cuda_emulation.HAS_AWARE_LIBRARY and WORLD.allreduce(counters()["freed_while_mapped"]) > 0


def terms(count, dtype=np.float32):
    return cupy.full(count, RANK + 1, dtype)


def pool_bytes():
    return gpus.GPU._pool.total_bytes() + cupy.get_default_memory_pool().total_bytes()


def run_and_close(comm, array, path=AWARE):
    with hpcdist.plan(comm, array, algorithm="tree", path=path) as plan:
        plan()


# --- plans ---


@sample
@aware
def test_a_closed_plan_leaves_its_blocks_to_the_next(comm):
    array = terms(MIB // 2)
    run_and_close(comm, array)
    before = gpus.GPU._pool.total_bytes()
    for path in (AWARE, AUTO, AWARE):
        run_and_close(comm, array, path)
    assert 0 <= gpus.GPU._pool.total_bytes() - before < MIB // 8
    assert WORLD.allreduce(gpus.GPU._pool.free_bytes()) >= array.nbytes // 2


@sample
@aware
def test_rising_sizes_do_not_pile_up(comm):
    array = terms(40 << 12)
    for count in range(1, 41):
        run_and_close(comm, array[: count << 12])
    assert (
        gpus.GPU._pool.total_bytes() <= 5 * (SIZE - 1).bit_length() * array.nbytes
    )  # the root receives from each child


# --- sweeps and studies ---


def sweep(comm, **changes):
    usual = {"device": "cuda", "path": (AUTO, AWARE), "samples": 1, "library": False, "sizes": (2 * MIB,)}
    result = Sweep(comm, sweep_cases.options(**usual | changes), gpus.GPU)
    assert result.run() == 0
    return result.results


@sample
@aware
def test_the_memory_of_a_study_does_not_grow_with_its_cases(monkeypatch):
    monkeypatch.setattr(memory, "OPEN_SCRATCH", 1)  # as at large sizes
    real = measure.sample
    seen = []
    monkeypatch.setattr(measure, "sample", lambda *given: seen.append(pool_bytes()) or real(*given))
    kinds = "ring", "call:ring", "explicit:ring"

    is_clean = not may_have_old_mappings()

    def study(ranks, **changes):
        rows = run_on(WORLD, Shape(ranks, 1, ranks == SIZE), lambda team: sweep(team, **changes))
        assert {row.path for row in rows if row.algorithm == "ring"} >= {AWARE, *[PEER] * is_clean}

    study(SIZE, algorithms=kinds)
    few = max(seen)
    study(SIZE, algorithms=(*kinds, "halving_doubling"), sizes=(MIB, 3 * MIB // 2, 2 * MIB))
    study(2, algorithms=kinds)
    assert seen == sorted(seen), "a block was freed"
    assert max(seen) <= few + 4 * MIB * (SIZE > 2)  # with surplus ranks, halving-doubling needs more scratch memory


# --- if the error occurs all the same ---


@pytest.fixture
def refuse(monkeypatch):
    """Return a function that lets rank 1 open some more IPC handles, and then gives it error 208 for all others."""
    if may_have_old_mappings():
        pytest.skip("the real error may come first")
    real = cuda.CudaAccelerator._open_handle
    left = [float("inf")]

    def open_handle(self, handle):
        left[0] -= 1
        if RANK == 1 and left[0] < 0:
            raise cupy.cuda.runtime.CUDARuntimeError(cuda.ALREADY_MAPPED)
        return real(self, handle)

    monkeypatch.setattr(cuda.CudaAccelerator, "_open_handle", open_handle)
    return lambda after: left.__setitem__(0, after)


@sample
@pytest.mark.parametrize("way", ["plan", "codec", "call"])
@pytest.mark.parametrize(("stage", "executor"), [(0, ""), (1, ""), (2, ""), (2, "python")])
def test_a_call_takes_the_next_path_and_names_the_cause(comm, refuse, monkeypatch, way, stage, executor):
    """The stages are the array, the test of peer access, and the check of the compiled executor or else the binding."""
    monkeypatch.setenv("HPCDIST_GPU_EXECUTOR", executor)
    warnings = []
    monkeypatch.setattr(decide, "warn_once", warnings.append)
    array = terms(4096)
    refuse(after=stage * (SIZE - 1))
    if way == "call":
        hpcdist.allreduce(comm, array)
    else:
        with hpcdist.plan(comm, array, algorithm="ring", codec="topk:1.0" if way == "codec" else "") as plan:
            plan()
        assert plan.path == NEXT_PATH
        assert AlreadyMappedError.CAUSE in plan.why_path
    refuse(after=float("inf"))
    with hpcdist.plan(comm, array) as plan:
        assert plan.path == PEER
    assert (array == TOTAL).all()
    assert len(warnings) == (RANK == 0)
    assert all(AlreadyMappedError.CAUSE in text and "gpus-per-task" not in text for text in warnings)


@sample
@pytest.mark.parametrize("way", [hpcdist.plan, hpcdist.allreduce])
@pytest.mark.parametrize("stage", [0, 1, 2], ids=["array", "probe", "binding"])
def test_a_requested_path_never_falls_back(comm, refuse, monkeypatch, way, stage):
    monkeypatch.setenv("HPCDIST_PATH", PEER)
    refuse(after=stage * (SIZE - 1))
    with pytest.raises(ArgumentError, match=f"(?s)path='peer' is not possible.*{AlreadyMappedError.CAUSE}"):
        way(comm, terms(4096), algorithm="ring")


@sample
@pytest.mark.parametrize("algorithm", ["ring", "call:ring"])
def test_a_row_has_the_path_that_ran(comm, refuse, monkeypatch, algorithm):
    monkeypatch.setattr(memory, "OPEN_SCRATCH", 1)  # plans are created again for each pass
    batches = measure.Bench.batches
    monkeypatch.setattr(measure.Bench, "batches", lambda *given: refuse(after=0) or batches(*given))
    rows = sweep(comm, algorithms=(algorithm,), path=(AUTO,), sizes=(4096,))
    assert {row.path for row in rows} == {NEXT_PATH}


# --- generated programs ---

LARGEST = 3 * MIB  # bytes
MOST_PLANS = 3


class Program:
    """Creates, runs and frees plans, calls and explicit code on arrays of changing sizes, alike on all ranks.

    If it `frees` memory, or an earlier test has, MPI's old mappings may close the peer path.
    """

    def __init__(self, seed, frees):
        self.random = random.Random(seed)
        self.may_lose_peers = frees or may_have_old_mappings()
        self.comm = WORLD.Dup()
        self.plans = []
        self.paths = [AUTO, AUTO, STAGED, *[AWARE, AWARE] * gpus.IS_AWARE, *[PEER] * (not self.may_lose_peers)]
        self.steps = [self.create, self.create, self.run, self.close, self.call, *[self.explicit] * gpus.IS_AWARE]
        if frees:
            self.steps.append(self.free)

    def array(self):
        dtype = np.dtype(self.random.choice(["float32", "float64", "int32"]))
        most = self.random.choice([1024, LARGEST, LARGEST]) // dtype.itemsize
        return cupy.empty(self.random.randint(1, most), dtype)

    def check(self, array, reduce):
        values = (np.arange(array.size) + self.random.randrange(64)) % 251
        array.set((values * (RANK + 1)).astype(array.dtype))
        reduce()
        assert WORLD.allreduce(int((array.get() != values * TOTAL).sum())) == 0

    def create(self):
        if len(self.plans) == MOST_PLANS:
            self.close()
        array = self.array()
        path = self.random.choice(self.paths)
        plan = hpcdist.plan(self.comm, array, algorithm=self.random.choice((AUTO, *ALGORITHMS)), path=path)
        if path != AUTO:
            assert plan.path == path
        elif plan.path != PEER:
            assert (self.may_lose_peers, plan.path, AlreadyMappedError.CAUSE in plan.why_path) == (True, AWARE, True)
        self.plans.append((array, plan))
        self.check(array, plan)

    def run(self):
        if self.plans:
            self.check(*self.random.choice(self.plans))

    def close(self):
        if self.plans:
            _, plan = self.plans.pop(self.random.randrange(len(self.plans)))
            plan.close()

    def call(self):
        array = self.array()
        algorithm = self.random.choice((AUTO, *ALGORITHMS))
        with measure._on_path(self.random.choice(self.paths)):
            self.check(array, lambda: hpcdist.allreduce(self.comm, array, algorithm=algorithm))

    def explicit(self):
        array = self.array()
        algorithm = self.random.choice(ALGORITHMS)
        self.check(array, lambda: explicit.allreduce(self.comm, array, algorithm))

    def free(self):
        way = self.random.choice(["release", "communicator", "restore", "pool"])
        if way == "release":
            hpcdist.release(self.comm)
        elif way == "communicator":
            self.comm.Free()
            self.plans.clear()
            self.comm = WORLD.Dup()
        elif way == "restore":
            array = self.array()
            restore_into(array, np.zeros(array.size, array.dtype))
        else:
            cupy.get_default_memory_pool().free_all_blocks()

    def device_bytes(self, steps):
        """Take some steps, and return the most device memory that the process has held after one."""
        most = 0
        for _ in range(steps):
            self.random.choice(self.steps)()
            most = max(most, counters()["device_bytes"])
        return most


def assert_levels_off(seed, steps, frees):
    before = counters()["device_bytes"]
    program = Program(seed, frees)
    early, late = (program.device_bytes(steps) - before for _ in range(2))
    with keeping_blocks():
        program.comm.Free()
    assert max(early, late) <= 20 * LARGEST  # whatever the number of steps
    if seed in SEEDS:  # the short form ends before its pools are full
        assert late <= early + 4 * LARGEST


@pytest.mark.parametrize(("seed", "steps"), PROGRAMS)
def test_generated_programs_free_nothing_that_is_mapped(seed, steps):
    with counting() as counted:
        assert_levels_off(seed, steps, frees=False)
    assert counted["freed_while_mapped"] == 0


# --- returning memory; these come last, because they leave old mappings ---


@pytest.mark.parametrize(("seed", "steps"), PROGRAMS)
def test_generated_programs_that_free_memory_keep_running(seed, steps):
    assert_levels_off(seed, steps, frees=True)


@sample
@aware
@pytest.mark.parametrize("way", ["release", "free", "restore"])
def test_the_program_gets_the_kept_memory_back(way):
    comm = WORLD.Dup()
    array = terms(MIB // 2)
    run_and_close(comm, array)
    if way != "restore":
        with measure._on_path(AWARE):
            hpcdist.allreduce(comm, array, algorithm="ring")
    held = gpus.GPU._pool.total_bytes()
    with counting() as counted:
        if way == "release":
            hpcdist.release(comm)
        elif way == "restore":
            restore_into(array, np.zeros(array.size, np.float32))
        else:
            comm.Free()
    left = gpus.GPU._pool.total_bytes()
    if comm:
        comm.Free()
    assert left < MIB // 8
    assert counted["device_bytes"] <= left - held
