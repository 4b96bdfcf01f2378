"""Compare the CUDA kernels with their NumPy references on a GPU, using the cases that tests/unit runs on the host."""

import numpy as np
import pytest
from support.kernel_twins import CASES, combine_arrays

from hpcdist.kernels.device import CUDA, cupy_with_gpu

pytestmark = pytest.mark.gpu_sample


@pytest.fixture(scope="session")
def on():
    try:
        cupy_with_gpu()
    except RuntimeError as error:
        pytest.skip(str(error))
    return CUDA


@pytest.mark.limit(600)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.__name__)
@pytest.mark.parametrize("seed", range(20))
def test_kernel_matches_its_numpy_reference_bitwise(on, case, seed):
    case(on, seed)


def test_a_kernel_runs_in_cupys_current_stream(on):
    from gpus import GPU, cupy, slow

    x = cupy.ones(1000, np.float32)
    combine_arrays("sum", x, [x, x], on=on)  # compiles the kernel
    cupy.cuda.Device().synchronize()
    stream = GPU.stream()
    with stream.made_current():
        slow(stream)
        x.fill(5)  # a kernel on any other stream would run before this
        combine_arrays("sum", x, [x, x], on=on)
        assert (x.get() == 10).all()


def test_host_memory_is_refused(on):
    x = np.ones(3, np.float32)
    with pytest.raises(TypeError, match=r"out is a ndarray, not in device memory; pass cupy.asarray\(out\)"):
        combine_arrays("sum", x, [x, x], on=on)
