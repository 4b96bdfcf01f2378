"""What works with CuPy's build for AMD GPUs, where NVIDIA's driver is absent and hpcdist's kernels do not compile."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import gpus
import numpy as np
import pytest
from gpus import cupy
from support import run_cases

import hpcdist
from hpcdist import explicit
from hpcdist.checkpoint import Store
from hpcdist.device import driver
from hpcdist.device.accelerator import use_rank_gpu
from hpcdist.device.kinds import by_name
from hpcdist.kernels import device as kernels
from hpcdist.mpi.library import how_to_get_aware

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample]


@pytest.fixture(autouse=True)
def on_amd(monkeypatch):
    def missing():
        raise OSError(f"{driver.LIBRARY}: cannot open shared object file")

    monkeypatch.setattr(driver, "_library", missing)
    monkeypatch.setattr(cupy.cuda.compiler, "runtime", SimpleNamespace(**vars(cupy.cuda.runtime)))  # it keeps NVRTC
    monkeypatch.setattr(cupy.cuda.runtime, "is_hip", True)
    monkeypatch.setattr(kernels, "_kernel", lambda source, *_: kernels._module.__wrapped__(source))  # not cached


def test_a_checkpoint_is_restored(comm, shared):
    with Store(comm, shared) as store:
        store.save(1, {"w": cupy.arange(6.0)}, {}, wait=True)
        state = {"w": cupy.zeros(6)}
        assert store.restore_newest(state).step == 1
    assert state["w"].tolist() == [*range(6)]


def test_a_loop_with_explicit_code_resumes_exactly(comm, shared, known_awareness):
    def train(folder, tick):
        rng = np.random.default_rng(comm.rank)
        weights = cupy.zeros(6, np.float32)
        run = hpcdist.Run(folder, weights=weights, rng=rng, comm=comm)
        for _ in run.epochs(3):
            for _ in run.enumerate(range(5)):
                gradient = rng.random(6, np.float32)
                if gpus.IS_AWARE:
                    weights -= explicit.allreduce(comm, cupy.asarray(gradient))
                else:
                    weights -= cupy.asarray(explicit.allreduce(comm, gradient))
                tick(run)
        return weights.tolist()

    run_cases.assert_exact(train, shared, comm)


def test_a_thread_of_hpcdist_gets_the_ranks_gpu(gpu):
    def current_gpu():
        use_rank_gpu(gpu.number)
        return cupy.cuda.runtime.getDevice()

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(current_gpu).result() == gpu.number


def test_what_needs_nvidia_says_so(comm):
    with pytest.raises(hpcdist.ArgumentError, match=r"need an NVIDIA GPU.*Use hpcdist.explicit"):
        hpcdist.plan(comm, cupy.ones(4))
    with pytest.raises((hpcdist.ArgumentError, RuntimeError), match="need an NVIDIA GPU"):
        hpcdist.DistributedOptimizer(comm, {"w": cupy.ones(4, "f")}, "sgd", 0.1).step({"w": cupy.ones(4, "f")})
    with pytest.raises(RuntimeError, match=r"need an NVIDIA GPU.*Use --device cpu"):
        by_name("cuda")
    assert "ROCm" in how_to_get_aware()
