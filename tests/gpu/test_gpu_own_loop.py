"""The textbook algorithms, fused calls and `DistributedOptimizer` on CuPy arrays."""

import gpus
import numpy as np
import pytest
from support import explicit_cases, run_cases
from support.own_loop import MODES, Problem, assert_resumes
from support.train_folders import shared

import hpcdist
from hpcdist import explicit
from hpcdist.device import cuda_aware

__all__ = ["shared"]

pytestmark = pytest.mark.mpi
needs_aware_mpi = pytest.mark.skipif(not gpus.IS_AWARE, reason="needs a CUDA-aware MPI")


@needs_aware_mpi
@pytest.mark.gpu_sample
@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
@pytest.mark.extra_ranks(7)
def test_explicit_gives_the_engines_bits(comm, gpu, algorithm):
    with gpus.new_stream():
        explicit_cases.assert_same_bits_as_the_engine(comm, gpu, algorithm, seed=1, dtypes=("float32", "float16"))


@pytest.mark.gpu_sample
def test_explicit_refuses_an_mpi_that_is_known_not_to_be_aware(comm, monkeypatch):
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, "0")
    explicit._problem_with_device_memory.cache_clear()
    with pytest.raises(hpcdist.ArgumentError, match="needs a CUDA-aware MPI"):
        explicit.allreduce(comm, gpus.cupy.ones(4))
    explicit._problem_with_device_memory.cache_clear()


def test_a_dict_of_host_and_device_arrays_is_reduced(comm, memory):
    arrays = {"host": np.ones(3), "a": gpus.cupy.ones((2, 3), np.float32), "b": gpus.cupy.ones(8, np.float32)[::2]}
    hpcdist.allreduce(comm, arrays)
    assert all((array == comm.size).all() for array in arrays.values())


@pytest.mark.parametrize(
    "mode", [pytest.param("plain", marks=pytest.mark.gpu_sample), *sorted(MODES.keys() - {"plain"})]
)
def test_an_own_loop_matches_the_host_and_resumes(comm, gpu, memory, shared, mode):
    problem = Problem(gpu)
    tolerance = 1e-4 if mode in ("plain", "sharded") else 0.05
    np.testing.assert_allclose(problem.train(comm, **MODES[mode]), Problem().train(comm, **MODES[mode]), atol=tolerance)
    assert_resumes(problem, comm, shared, MODES[mode])


@pytest.mark.gpu_sample
def test_a_loop_under_run_resumes_exactly(comm, gpu, shared):
    run_cases.assert_exact(run_cases.regression(comm, gpus.cupy, algorithm="binary_blocks"), shared, comm)
