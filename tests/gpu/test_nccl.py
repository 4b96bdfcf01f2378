"""The algorithm "nccl". On the emulation, CuPy's real bindings call a stand-in for the library."""

import json

import cuda_emulation
import gpus
import numpy as np
import pytest
from click.testing import CliRunner
from cuda_emulation import counting
from default_path import automatic_path
from gpus import cupy
from mpi4py import MPI
from support.collective_cases import assert_same_error
from test_blocking_calls import assert_same, numbers

import hpcdist
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.collectives.run.library import nccl
from hpcdist.kernels.reduce import HOST_DTYPES, ops_for
from hpcdist.sweep import command
from hpcdist.tools.analyze.logs.sweeps import read_results, summarized

__all__ = ["automatic_path"]  # fixtures

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.gpu_sample,
    pytest.mark.skipif(nccl.bindings() is None, reason="needs NCCL"),
    gpus.needs_own_gpu,
]
RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
TOTAL = SIZE * (SIZE + 1) // 2
FLOATS = ("float16", "bfloat16", "float32", "float64")
INTEGERS = ("int8", "uint8", "int32", "uint32", "int64", "uint64")
OFFERED = {
    *((dtype, op) for dtype in FLOATS for op in ("sum", "prod")),
    *((dtype, op) for dtype in INTEGERS for op in ("sum", "prod", "max", "min")),
    ("complex64", "sum"),
    ("complex128", "sum"),
}


def own(count=100):
    return gpus.put(np.full(count, RANK + 1, np.float32))


def table_for(comm):
    with hpcdist.plan(comm, own()) as usual:
        case = SIZE, len(set(usual.topology)), "float32"
        return Selection((Rule(*case, (Bracket(4096, "nccl"), Bracket(None, "ring")), "cuda", usual.path),))


def test_each_dtype_and_operator_reaches_nccl_with_the_right_codes(comm):
    for dtype, op in sorted(OFFERED):
        values = np.random.default_rng(RANK).integers(-2, 3, 101).astype(HOST_DTYPES[dtype])
        values = values * (1 + 1j) if values.dtype.kind == "c" else values
        x = gpus.put(values)
        with hpcdist.plan(comm, x, out := gpus.put(values), op=op, algorithm="nccl") as plan:
            assert (plan.algorithm, plan.executor) == ("nccl", "nccl")
            plan()
        np.testing.assert_array_equal(out.get(), hpcdist.allreduce(comm, values.copy(), op), f"{op} of {dtype}")
        assert_same(x, values)


def test_no_other_dtype_or_operator_reaches_nccl():
    for dtype in HOST_DTYPES:
        for op in ops_for(HOST_DTYPES[dtype]):
            signature = hpcdist.collectives.agree.signature.Signature("allreduce", 1, dtype, op, "nccl", memory="cuda")
            is_refused = hpcdist.collectives.choose.situation.why_unsupported_by_nccl(signature)
            assert bool(is_refused) != ((dtype, op) in OFFERED)


@pytest.mark.parametrize("count", [0, 1, 1001])
def test_blocking_calls_take_strided_arrays_of_any_length(comm, count):
    values = numbers(2 * count, "int32")
    for _ in range(2):
        x = gpus.put(values)[::2]
        assert_same(hpcdist.allreduce(comm, x, algorithm="nccl"), comm.allreduce(values[::2].copy()))


@pytest.mark.parametrize("algorithm", ["nccl", "one_kernel"])
def test_started_plans_follow_the_current_stream_in_any_order(comm, algorithm):
    arrays = [gpus.put(np.zeros(100 + number, np.float32)) for number in range(4)]
    plans = [hpcdist.plan(comm, each, algorithm=algorithm) for each in arrays]
    for turn, progress in enumerate(["calls", "thread", "calls"]):
        orders = np.random.default_rng([turn, RANK])
        with gpus.new_stream():
            gpus.slow(gpus.GPU.current(), 0.05)
            for number in orders.permutation(4):
                arrays[number].fill((RANK + 1) * (number + turn))
                plans[number].start(progress)
        for number in orders.permutation(4):
            plans[number].wait()
            assert set(gpus.peek(arrays[number]).tolist()) == {TOTAL * (number + turn)}
    for plan in plans:
        plan.close()


@pytest.mark.parametrize("algorithm", ["nccl", "one_kernel"])
def test_a_rank_may_call_one_plan_before_it_starts_another_that_is_running_elsewhere(comm, algorithm):
    arrays = own(), own(7)
    first, second = (hpcdist.plan(comm, each, algorithm=algorithm) for each in arrays)
    if RANK:
        second()
        gpus.GPU.current().record().wait()
        first()
    else:
        first.start()
        second.start()
        second.wait()
        first.wait()
    assert [set(each.tolist()) for each in arrays] == [{TOTAL}] * 2
    first.close()
    second.close()


def test_auto_takes_it_only_from_a_table(comm):
    table = table_for(comm)
    plans = [
        hpcdist.plan(comm, own()),
        hpcdist.plan(comm, own(), selection=table),
        hpcdist.plan(comm, own(2000), selection=table),
        hpcdist.plan(comm, own(), op="max", selection=table),
        hpcdist.plan(comm, own(), codec="blockwise8", selection=table),
        hpcdist.plan(comm, own(), algorithm="reproducible", selection=table),
    ]
    assert [plan.algorithm == "nccl" for plan in plans] == [False, True, False, False, False, False]
    assert "does not guarantee hpcdist's result for max of float32" in plans[3].why
    assert "cannot apply a codec" in plans[4].why
    for plan in plans:
        plan.close()


@pytest.mark.mpi(min_size=2)
@pytest.mark.usefixtures("selects_other_gpus")
def test_all_ranks_fall_back_together_and_say_why(comm, monkeypatch):
    def why(array):
        with hpcdist.plan(comm, array, algorithm="nccl") as plan:
            plan()
        assert plan.algorithm != "nccl"
        assert set(array.tolist()) == {SIZE}
        return plan.why

    assert "not on NVIDIA GPUs" in why(np.ones(3))
    with cupy.cuda.Device(0):
        assert "use the same GPU" in why(cupy.ones(3))
    if RANK == 1:
        monkeypatch.setattr(nccl, "bindings", lambda: None)
    assert "rank 1: CuPy cannot load NCCL" in why(cupy.ones(3))
    assert_same_error(lambda: hpcdist.reduce_scatter(comm, own(SIZE), algorithm="nccl"), "has no reduce_scatter")


@cuda_emulation.only
def test_plans_share_one_communicator_that_is_freed_with_mpis():
    with counting() as whole:
        comm = MPI.COMM_WORLD.Dup()
        with counting() as opening:
            plans = [hpcdist.plan(comm, own(), algorithm="nccl") for _ in range(3)]
        with counting() as running:
            for plan in plans:
                plan()
        comm.Free()
    assert (opening["nccl_communicators"], whole["nccl_communicators"], whole["nccl_aborts"]) == (1, 0, 0)
    assert (running["nccl_calls"], running["copies"], running["allocations"], running["launches"]) == (3, 0, 0, 0)


@cuda_emulation.only
def test_an_error_of_nccl_is_raised_and_aborts_its_communicator(comm, monkeypatch):
    monkeypatch.setenv("EMULATED_NCCL_BROKEN", "1")
    with pytest.raises(hpcdist.AgreedError, match="NCCL_ERROR_SYSTEM_ERROR"):
        hpcdist.plan(comm, own(), algorithm="nccl")
    monkeypatch.delenv("EMULATED_NCCL_BROKEN")
    first, second = (hpcdist.plan(comm, own(), algorithm="nccl") for _ in range(2))
    monkeypatch.setenv("EMULATED_NCCL_BROKEN", "1")
    with counting() as counted, pytest.raises(nccl.bindings().NcclError):
        first()
    assert counted["nccl_aborts"] == 1
    with pytest.raises(RuntimeError, match="NCCL was aborted after NcclError"):
        second()


@cuda_emulation.only
@pytest.mark.mpi(min_size=2)
def test_a_sweep_checks_and_times_it_and_leaves_it_out_of_the_table_if_it_is_slow(shared, monkeypatch):
    monkeypatch.setenv("EMULATED_NCCL_DELAY_MS", "100")
    monkeypatch.setattr("hpcdist.mpi.world.run_on_world", lambda work: work(MPI.COMM_WORLD))
    files = ["--json", f"{shared}/s.json", "--tune", f"{shared}/t.json"]
    options = "--device cuda --algorithms ring --sizes 4KiB --warmup 1 --samples 3 --iterations 1"
    done = CliRunner().invoke(command.sweep, [*options.split(), *files], catch_exceptions=False)
    if RANK == 0:
        rows = json.loads((shared / "s.json").read_text())["results"]
        of_nccl = [row for row in rows if "nccl" in row["algorithm"]]
        assert sorted(row["algorithm"] for row in of_nccl) == ["nccl"] * 2 + ["ncclAllReduce"] * 2
        assert all(row["wrong"] == 0 and row["time_us_min"] >= 1e5 for row in of_nccl)
        assert "hpcdist / NCCL" in done.output
        curves = summarized(read_results(json.loads((shared / "s.json").read_text()), shared))
        assert {"ncclAllReduce, float32", "nccl, float32"} < {curve.variant for curve in curves}
        assert not Selection.load(shared / "t.json").names("nccl")
