"""The all-reduce that is one kernel per rank, and the executor that combines peer memory with messages."""

import shutil

import cuda_emulation
import gpus
import numpy as np
import pytest
from cuda_emulation import counting
from default_path import automatic_path
from gpus import cupy
from mpi4py import MPI
from support.collective_cases import assert_same_error
from support.kernel_references import combined
from test_blocking_calls import assert_same, numbers

import hpcdist
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.device import paths
from hpcdist.kernels import allreduce, device
from hpcdist.kernels.reduce import HOST_DTYPES, ops_for
from hpcdist.transport import mpi as transports

__all__ = ["automatic_path"]  # fixtures

pytestmark = [pytest.mark.mpi, gpus.needs_own_gpu]
sample = pytest.mark.gpu_sample
RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
ONE = "one_kernel"


@pytest.fixture(params=["one-shot", "two-shot"])
def variant(request, monkeypatch):
    monkeypatch.setattr(allreduce, "ONE_SHOT_EXTRA", 1 << 60 if request.param == "one-shot" else -1)


def wrong_results(comm, counts):
    """Enqueue all-reduces on unaligned arrays without waiting, half of them on a second stream, and count the wrong."""
    values = [numbers(count + 1, "float32", count) for count in counts]
    wanted = [combined("sum", comm.allgather(each)) for each in values]
    arrays = [gpus.put(each)[number % 2 :] for number, each in enumerate(values)]
    streams = [gpus.GPU.stream(), gpus.GPU.stream()]
    for each in arrays:
        hpcdist.allreduce(comm, cupy.zeros_like(each), algorithm=ONE)
    gpus.slow(streams[0], 0.05 * (RANK == 0))
    for number, each in enumerate(arrays):
        with streams[number // 2 % 2].made_current():
            hpcdist.allreduce(comm, each, algorithm=ONE)
    for turn in range(SIZE):  # kernels run without their hosts
        if turn == RANK:
            cupy.cuda.Device().synchronize()
        comm.Barrier()
    return sum(not np.array_equal(each.get(), wanted[number][number % 2 :]) for number, each in enumerate(arrays))


@sample
def test_calls_in_flight_give_the_sums_in_rank_order(comm, variant):
    counts = [0, 1, 300_000 * SIZE, *np.random.default_rng(0).integers(2, 40_000, 12).tolist()]
    assert wrong_results(comm, counts) == 0


@sample
@pytest.mark.mpi(min_size=2)
def test_the_results_are_wrong_without_the_barrier(comm, monkeypatch, tmp_path):
    for file in device.FOLDER.glob("*.cu*"):
        shutil.copy(file, tmp_path)
    source = (device.FOLDER / "allreduce.cu").read_text()
    (tmp_path / "allreduce.cu").write_text(source.replace("        wait_for(group, threadIdx.x, turn);\n", ""))
    options = device.compiler_options()
    monkeypatch.setattr(device, "compiler_options", lambda: options)
    monkeypatch.setattr(device, "FOLDER", tmp_path)
    for name in ("_kernel", "_module"):
        monkeypatch.setattr(device, name, getattr(device, name).__wrapped__)
    assert comm.allreduce(wrong_results(comm, [1000, 2000, 3000, 4000])) > 0


@pytest.mark.parametrize(
    "dtype", [pytest.param(name, marks=[sample] * (name in ("bfloat16", "uint16"))) for name in HOST_DTYPES]
)
def test_every_operator_gives_the_bits_of_shared(comm, dtype):
    for op in ops_for(HOST_DTYPES[dtype])[: 2 if dtype == "bfloat16" else None]:
        x = gpus.put(numbers(1001, dtype))
        if allreduce.why_unsupported(op, dtype, SIZE):
            assert_same_error(lambda x=x, op=op: hpcdist.allreduce(comm, x, op, ONE), f"no op={op!r}")
        else:
            found = hpcdist.allreduce(comm, x, op, ONE, out=cupy.empty_like(x))
            assert_same(found, hpcdist.allreduce(comm, x, op, "shared").get())


@sample
@cuda_emulation.only
def test_a_call_is_one_launch_without_a_copy_a_wait_or_a_message(comm, monkeypatch):
    x = cupy.zeros(5000, np.float32)
    plan = hpcdist.plan(comm, x, algorithm=ONE)
    hpcdist.allreduce(comm, x, algorithm=ONE)
    calls = hpcdist.collectives.call.blocking.calls_of(comm)
    assert plan.bound.requests == []
    assert SIZE == 1 or calls.is_one_node  # the ranks compare their calls through shared memory
    with monkeypatch.context() as patched, counting() as counted:
        patched.setattr(calls.transport, "comm", None)
        for count in range(4990, 5000):
            plan()
            calls.run(hpcdist.collectives.agree.arguments.Arguments("allreduce", x[:count], None, algorithm=ONE))
    assert +counted == {"launches": 20}
    plan.close()


@sample
@pytest.mark.mpi(min_size=2)
@pytest.mark.usefixtures("selects_other_gpus")
def test_only_a_table_makes_auto_take_it_and_calls_are_still_compared(comm):
    x = cupy.ones(100, np.float32)
    table = Selection((Rule(SIZE, 1, "float32", (Bracket(None, ONE),), "cuda", "peer"),))
    plans = [hpcdist.plan(comm, x), hpcdist.plan(comm, x, selection=table)]
    plans.append(hpcdist.plan(comm, x.astype(np.int32), op="avg", selection=table))
    assert [each.algorithm for each in plans] == ["shared", ONE, "shared"]
    assert "it has no op='avg' for int32" in plans[2].why
    plans[1].start()
    plans[1].wait()
    assert gpus.peek(x).tolist() == [SIZE] * 100
    for each in plans:
        each.close()
    hpcdist.allreduce(comm, x, algorithm=ONE)
    assert_same_error(lambda: hpcdist.allreduce(comm, x[: 99 + bool(RANK)], algorithm=ONE), "count=99", "count=100")
    assert_same_error(lambda: hpcdist.allreduce(comm, np.ones(3), algorithm=ONE), "not on NVIDIA GPUs")
    with cupy.cuda.Device(0):
        assert_same_error(lambda: hpcdist.plan(comm, cupy.ones(3), algorithm=ONE), "use the same GPU")


@sample
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("is_planned", [True, False], ids=["plan", "call"])
def test_the_result_is_complete_on_return_if_a_table_has_chosen_it(comm, monkeypatch, tmp_path, is_planned):
    Selection((Rule(SIZE, 1, "float32", (Bracket(None, ONE),), "cuda", "peer"),)).write(tmp_path / "table.json")
    monkeypatch.setenv("HPCDIST_SELECTION", str(tmp_path / "table.json"))
    x = cupy.ones(100, np.float32)
    with hpcdist.plan(comm, x) as plan:
        assert plan.algorithm == ONE
        results = []
        for _ in range(3):  # a repeated call takes a shorter way
            gpus.slow(gpus.GPU.current())
            plan() if is_planned else hpcdist.allreduce(comm, x)
            results.append(gpus.peek(x)[0])
    assert results == [SIZE, SIZE**2, SIZE**3]


@sample
@cuda_emulation.only
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("how", ["gave up after", "was aborted"])
def test_a_kernel_whose_peer_never_comes_fails_its_stream(comm, monkeypatch, how):
    x = cupy.ones(10, np.float32)
    with monkeypatch.context() as patched:
        patched.setattr("hpcdist.collectives.run.gpu.one_kernel.TIMEOUTS", 1e-4 if how == "gave up after" else 1e4)
        plan = hpcdist.plan(comm, x, algorithm=ONE)
    if RANK == 0:
        with gpus.new_stream():
            plan()
            if how == "was aborted":
                plan.bound.group.abort()
            with pytest.raises(TimeoutError, match=f"{how}.* waited for rank 1"):
                plan.bound.group.wait()
            with pytest.raises(cupy.cuda.runtime.CUDARuntimeError):
                x.get()
    comm.Barrier()
    plan.free()


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("op", ["sum", "avg"])
def test_several_nodes_reduce_through_peer_memory_and_share_the_network(comm, monkeypatch, op):
    transports.transport_of(MPI.COMM_WORLD)  # so that later tests find its real nodes
    monkeypatch.setattr(transports, "node_of", lambda whole: whole.Split(2 * whole.rank // whole.size))
    for count in (1, 1001, 600_000):
        values = numbers(count, "int32").astype(np.float64) // 4 * SIZE
        x = gpus.put(values)
        plan = hpcdist.plan(comm, x, out := cupy.empty_like(x), op=op)
        plan()
        plan()
        assert (plan.executor, plan.path) == ("gpu_peer_memory", paths.AWARE if gpus.IS_AWARE else paths.STAGED)
        wanted = comm.allreduce(values) / (SIZE if op == "avg" else 1)
        np.testing.assert_array_equal(out.get(), wanted)
        np.testing.assert_array_equal(hpcdist.allreduce(comm, x, op).get(), wanted)
        sent = comm.allgather(plan.payload)
        plan.close()
    assert sum(sent) == 2 * x.nbytes
    assert SIZE % 2 or len(set(sent)) == 1
