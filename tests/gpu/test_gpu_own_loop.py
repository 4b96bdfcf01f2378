"""The textbook algorithms, fused calls and `DistributedOptimizer` on CuPy arrays."""

import os

import cuda_emulation
import gpus
import numpy as np
import pytest
from mpi4py import MPI
from support import explicit_cases, run_cases
from support.own_allreduce import OWN
from support.own_loop import MODES, Problem, assert_resumes
from support.train_folders import shared

import hpcdist
from hpcdist import explicit
from hpcdist.checkpoint import Store
from hpcdist.device import cuda_aware
from hpcdist.mpi import library
from hpcdist.sweep.paths import Paths

__all__ = ["shared"]

pytestmark = pytest.mark.mpi
needs_aware_mpi = pytest.mark.skipif(not gpus.IS_AWARE, reason="needs a CUDA-aware MPI")


@needs_aware_mpi
@pytest.mark.gpu_sample
@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
@pytest.mark.extra_ranks(7)
def test_explicit_gives_the_engines_bits(comm, gpu, known_awareness, algorithm):
    with gpus.new_stream():
        explicit_cases.assert_same_bits_as_the_engine(comm, gpu, algorithm, seed=1, dtypes=("float32", "float16"))


@pytest.fixture
def unprobed(monkeypatch, tmp_path):
    """Forget whether MPI is CUDA-aware."""
    monkeypatch.delenv(cuda_aware.ENVIRONMENT, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    library.problem_with_device_memory.cache_clear()
    yield
    library.problem_with_device_memory.cache_clear()


@pytest.mark.gpu_sample
@pytest.mark.mpi(min_size=2)
def test_explicit_refuses_an_mpi_that_is_known_not_to_be_aware(comm, unprobed, monkeypatch):
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, "0")
    with pytest.raises(hpcdist.ArgumentError, match="needs a CUDA-aware MPI"):
        explicit.allreduce(comm, gpus.cupy.ones(4))


@pytest.mark.gpu_sample
@cuda_emulation.only
@pytest.mark.ranks(2)
def test_explicit_trusts_the_probe_over_the_library_and_probes_only_messages(comm, unprobed, caplog, monkeypatch):
    monkeypatch.setattr(library, "query", lambda *_: int(not gpus.IS_AWARE))
    if gpus.IS_AWARE:
        assert explicit.allreduce(comm, gpus.cupy.ones(4)).tolist() == [2] * 4
    else:
        with pytest.raises(hpcdist.ArgumentError, match=r"needs a CUDA-aware MPI.*--cuda-aware.*conda-forge"):
            explicit.allreduce(comm, gpus.cupy.ones(4))
    assert not caplog.messages
    assert [*cuda_aware.read(cuda_aware.cache_file(os.environ)).values()] == [gpus.IS_AWARE]


@pytest.mark.gpu_sample
@cuda_emulation.only
def test_explicit_takes_any_mpi_if_it_sends_no_device_memory(comm, unprobed, monkeypatch):
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, "0")
    cupy = gpus.cupy
    assert explicit.allreduce(MPI.COMM_SELF, cupy.ones(4)).tolist() == [1] * 4
    assert explicit.allreduce(comm, cupy.ones(0)).size == 0
    with cupy.cuda.using_allocator(cupy.cuda.malloc_managed):
        assert explicit.allreduce(comm, cupy.ones(4)).tolist() == [comm.size] * 4


@needs_aware_mpi
@pytest.mark.gpu_sample
@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_explicit_keeps_stream_ordered_memory_from_mpi(comm, gpu, known_awareness, algorithm):
    class Checking(MPI.Intracomm):
        def Sendrecv(self, sendbuf, dest, sendtag, recvbuf, *others):
            assert not any(gpu.unshareable(each) for each in (sendbuf, recvbuf) if not isinstance(each, np.ndarray))
            super().Sendrecv(sendbuf, dest, sendtag, recvbuf, *others)

    cupy = gpus.cupy
    with gpus.new_stream(), cupy.cuda.using_allocator(cupy.cuda.malloc_async):
        sums = explicit.allreduce(Checking(comm), cupy.arange(1001.0), algorithm)
        assert sums.tolist() == (comm.size * np.arange(1001)).tolist()


@cuda_emulation.only  # most GPUs cannot read such memory
@pytest.mark.gpu_sample
def test_system_memory_is_summed_and_saved_after_its_kernels_but_takes_no_plan(comm, gpu, memory, shared):
    cupy = gpus.cupy
    with cupy.cuda.using_allocator(cupy.cuda.MemoryPool(cupy.cuda.memory.malloc_system).malloc):
        x, y = cupy.ones(1024, np.float32), cupy.ones(7, np.float32)
    with pytest.raises(hpcdist.ArgumentError, match=r"system memory.*cupy.cuda.MemoryPool\(\)"):
        hpcdist.plan(comm, x, algorithm="ring")
    for value, arrays in enumerate((x, x, [x, y], [x, y]), 2):
        gpus.slow(gpu.current(), 0.02)
        x.fill(value)
        hpcdist.allreduce(comm, arrays, algorithm="ring")
        gpu.current().record().wait()
        assert set(x.tolist()) == {value * comm.size}
    with Store(comm, shared) as store:
        gpus.slow(gpu.current(), 0.02)
        x.fill(-1)
        store.save(1, {"x": x}, {}, wait=True)
        state = {"x": np.zeros(1024, np.float32)}
        store.restore_newest(state)
    assert set(state["x"]) == {-1}


def test_a_dict_of_host_and_device_arrays_is_reduced(comm, memory):
    arrays = {"host": np.ones(3), "a": gpus.cupy.ones((2, 3), np.float32), "b": gpus.cupy.ones(8, np.float32)[::2]}
    hpcdist.allreduce(comm, arrays)
    assert all((array == comm.size).all() for array in arrays.values())


@pytest.mark.parametrize(
    "mode", [pytest.param(mode, marks=pytest.mark.gpu_sample if mode in ("plain", "sharded") else ()) for mode in MODES]
)
def test_an_own_loop_matches_the_host_and_resumes(comm, gpu, memory, shared, mode):
    problem = Problem(gpu)
    tolerance = 1e-4 if mode in ("plain", "sharded") else 0.05
    np.testing.assert_allclose(problem.train(comm, **MODES[mode]), Problem().train(comm, **MODES[mode]), atol=tolerance)
    assert_resumes(problem, comm, shared, MODES[mode])


@pytest.mark.gpu_sample
def test_a_loop_under_run_resumes_exactly(comm, gpu, shared):
    run_cases.assert_exact(run_cases.regression(comm, gpus.cupy, algorithm="binary_blocks"), shared, comm)


@pytest.mark.gpu_sample
@pytest.mark.parametrize(
    "name",
    [pytest.param("explicit:binary_blocks", marks=needs_aware_mpi), OWN + "through_host"],
    ids=["aware", "staged"],
)
def test_explicit_code_drives_the_optimizer(comm, gpu, shared, known_awareness, name):
    settings = {"optimizer": "momentum", "bucket_bytes": 16}
    with gpus.new_stream():
        weights = assert_resumes(Problem(gpu), comm, shared, settings | {"algorithm": name})
        assert weights.tobytes() == Problem(gpu).train(comm, algorithm="binary_blocks", **settings).tobytes()


@pytest.mark.gpu_sample
@pytest.mark.mpi(min_size=2)
def test_without_an_aware_mpi_only_a_function_that_stages_runs(comm, gpu, unprobed, monkeypatch):
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, "0")
    with pytest.raises(hpcdist.ArgumentError, match=r"needs a CUDA-aware MPI.*stages = True"):
        Problem(gpu).train(comm, "sgd", algorithm=OWN + "right")
    paths = Paths({"auto": "staged"}, not_aware="it is not")
    assert (paths.of(OWN + "right"), paths.of(OWN + "through_host")) == ((), ("staged",))


@pytest.mark.gpu_sample
@pytest.mark.ranks(2)
@pytest.mark.parametrize("answer", ["right", "inconclusive"])
def test_one_rank_probes_for_the_job_once_a_plan_needs_the_answer(comm, unprobed, answer, monkeypatch):
    probes = []
    result = (
        cuda_aware.Awareness(gpus.IS_AWARE, "", str(int(gpus.IS_AWARE))) if answer == "right" else cuda_aware.UNKNOWN
    )
    monkeypatch.setattr(cuda_aware, "probe", lambda *_: probes.append(1) or result)
    monkeypatch.delenv("HPCDIST_PATH", raising=False)
    hpcdist.plan(comm, gpus.cupy.ones(4, "f"), path="staged").close()
    assert not probes
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")
    for order in (comm.rank, -comm.rank):
        nodes = comm.Split(0, order)
        with hpcdist.plan(nodes, gpus.cupy.ones(4, "f")) as plan:
            assert plan.path == ("aware" if result.aware else "staged")
        nodes.Free()
    assert comm.allreduce(len(probes)) == 1


@pytest.mark.gpu_sample
@pytest.mark.mpi(min_size=2)
def test_a_function_is_refused_before_a_collective_of_the_ucx_wheel_crashes(comm, gpu, unprobed, monkeypatch):
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, cuda_aware.MESSAGES)
    monkeypatch.setattr("hpcdist.launch.ucx.is_selected", lambda _: True)
    with pytest.raises(hpcdist.ArgumentError, match=r"line \d+: .*Allreduce crashes on GPU arrays"):
        Problem(gpu).train(comm, "sgd", algorithm=OWN + "of_the_library")


@needs_aware_mpi
@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_explicit_splits_large_messages(gpu, known_awareness, algorithm, monkeypatch):
    explicit_cases.test_messages_above_the_largest_count_are_split(gpu, algorithm, monkeypatch)
