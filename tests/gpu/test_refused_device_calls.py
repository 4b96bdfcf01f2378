"""Calls on device arrays that are invalid or fail raise on all ranks, or fall back and give the reason."""

import gpus
import numpy as np
import pytest
from gpus import cupy
from mpi4py import MPI
from support.collective_cases import assert_same_error

import hpcdist
from hpcdist import Form, Graph, Layout
from hpcdist.collectives.call.plan_cache import INTERRUPTED
from hpcdist.collectives.plan.plan import Plan
from hpcdist.collectives.run.gpu import peer_access
from hpcdist.collectives.run.library import gpu as device_library
from hpcdist.collectives.run.library import nccl, start_order
from hpcdist.device.cuda import CudaAccelerator
from hpcdist.device.paths import AWARE, PEER
from hpcdist.errors import AgreedError
from hpcdist.transport.mpi import MpiTransport

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.gpu_sample]

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
LAST = SIZE - 1
HOSTS = len(set(MPI.COMM_WORLD.allgather(MPI.Get_processor_name())))
needs_nccl = pytest.mark.skipif(not (nccl.bindings() and gpus.HAS_OWN_GPU), reason="needs NCCL and a GPU per rank")
needs_aware = pytest.mark.skipif(not gpus.HAS_AWARE_COLLECTIVES, reason="needs CUDA-aware collectives")


def ones(count=4):
    return cupy.ones(count, np.float32)


def checked_plan(comm, **options):
    """Return a closed plan whose all-reduce gave the right result."""
    x = ones()
    with hpcdist.plan(comm, x, **options) as plan:
        plan()
        assert x.get().tolist() == [SIZE] * x.size
    return plan


@pytest.mark.parametrize(
    ("collective", "count", "out_count", "message"),
    [
        ("gather", 1, SIZE, "a plan on device arrays cannot gather; use hpcdist.gather"),
        ("scatter", SIZE, 1, "a plan on device arrays cannot scatter; use hpcdist.scatter"),
        ("allgather", 1, SIZE, "takes only whole arrays; omit out, or use hpcdist.allgather"),
        ("reduce_scatter", SIZE, 1, "takes only whole arrays; omit out, or use hpcdist.reduce_scatter"),
    ],
)
def test_plan_refuses_a_part_of_an_array(comm, collective, count, out_count, message):
    assert_same_error(lambda: hpcdist.plan(comm, ones(count), ones(out_count), collective=collective), message)


def test_plan_refuses_to_broadcast_through_shared_memory(comm):
    assert_same_error(
        lambda: hpcdist.plan(comm, ones(), collective="bcast", algorithm="shared"),
        "algorithm='shared' supports bcast only on host arrays; use 'auto'",
    )


def test_invalid_awareness_setting_is_refused(comm, monkeypatch):
    monkeypatch.setenv("HPCDIST_CUDA_AWARE", "yes")
    assert_same_error(lambda: hpcdist.plan(comm, ones()), "HPCDIST_CUDA_AWARE must be 0 or 1, not 'yes'")


def test_repeated_call_refuses_an_output_of_another_size_on_one_rank(comm):
    for _ in range(2):
        hpcdist.allreduce(comm, ones(), out=ones())
    out = ones(5 if RANK == LAST else 4)
    assert_same_error(lambda: hpcdist.allreduce(comm, ones(), out=out), f"rank {LAST}: out ")
    assert (out.get() == 1).all()


def test_graph_refuses_a_host_array_among_device_arrays(comm):
    graph = Graph("kept")
    graph.keep(graph.input("x", Form(Layout.sharded(4 * SIZE, range(SIZE)), (), np.float32)))
    array = ones().get() if RANK == LAST else ones()
    with pytest.raises(AgreedError, match=f"rank {LAST}: .*x on device {LAST} must be on the current GPU"):
        hpcdist.plan_graph(comm, graph, arrays={("x", RANK): array})


def test_interrupted_call_is_not_repeated(comm, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    x = ones()
    hpcdist.allreduce(comm, x, algorithm="ring")
    with monkeypatch.context() as patch:
        patch.setattr(Plan, "__call__", interrupt)
        with pytest.raises(KeyboardInterrupt):
            hpcdist.allreduce(comm, x, algorithm="ring")
    assert_same_error(lambda: hpcdist.allreduce(comm, x, algorithm="ring"), INTERRUPTED)
    assert x.get().tolist() == [SIZE] * x.size


@pytest.mark.skipif(HOSTS > 1, reason="needs all ranks on one node")
@pytest.mark.parametrize(
    ("method", "only_in_probe", "reason"),
    [
        ("share", False, "its memory cannot be shared"),
        ("share", True, "cannot test peer access"),
        ("opened", True, "cannot test peer access"),
    ],
)
def test_peer_access_is_not_used_if_cuda_ipc_fails_on_one_rank(comm, monkeypatch, method, only_in_probe, reason):
    probe = peer_access._probe_with_data

    def fail(*_):
        raise RuntimeError("cudaErrorMapBufferObjectFailed")

    def failing_probe(*arguments):
        monkeypatch.setattr(CudaAccelerator, method, fail)
        return probe(*arguments)

    if RANK == LAST and only_in_probe:
        monkeypatch.setattr(peer_access, "_probe_with_data", failing_probe)
    elif RANK == LAST:
        monkeypatch.setattr(CudaAccelerator, method, fail)
    plan = checked_plan(comm)
    assert plan.path != PEER
    assert f"{reason}: cudaErrorMapBufferObjectFailed" in plan.why_path


@needs_nccl
def test_fault_tolerant_job_does_not_use_nccl(comm, monkeypatch):
    monkeypatch.setattr(MpiTransport, "tolerates_failures", True)
    plan = checked_plan(comm, algorithm="nccl")
    assert plan.algorithm != "nccl"
    assert "a fault-tolerant job must be able to abandon a collective" in plan.why


@needs_nccl
def test_plan_beyond_the_limit_does_not_use_nccl(comm, monkeypatch):
    with hpcdist.plan(comm, ones(), algorithm="nccl") as first:
        assert first.algorithm == "nccl"
        monkeypatch.setattr(start_order, "MAX_PLANS", 1)
        second = checked_plan(comm, algorithm="nccl")
    assert second.algorithm != "nccl"
    assert "1 plans of this communicator use it already" in second.why


@needs_aware
def test_library_is_not_used_if_one_rank_lacks_thread_support(comm, monkeypatch, known_awareness):
    if RANK == LAST:
        monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_FUNNELED)
    plan = checked_plan(comm, algorithm="mpi", path=AWARE)
    assert plan.algorithm != "mpi"
    assert f"rank {LAST}: its calls on device memory need MPI_THREAD_MULTIPLE" in plan.why


@needs_aware
def test_error_in_the_library_reaches_the_caller_and_its_thread_survives(comm, monkeypatch, known_awareness):
    with monkeypatch.context() as patch:
        patch.setattr(device_library.DeviceLibraryPlans, "_op", MPI.OP_NULL)
        plan = hpcdist.plan(comm, ones(), algorithm="mpi", path=AWARE)
    with pytest.raises(MPI.Exception) as raised:
        plan()
    assert raised.value.Get_error_class() == MPI.ERR_OP
    assert checked_plan(comm, algorithm="mpi", path=AWARE).algorithm == "mpi"
