"""The bits of float averages on GPUs, whose kernels scale as they add."""

import pytest
from support.average_cases import assert_bits_of_the_scaled_sum

from hpcdist.algorithms.custom import MAIN

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.gpu_sample, pytest.mark.extra_ranks(6)]


@pytest.mark.paired
@pytest.mark.parametrize("algorithm", [*MAIN, "shared"])
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_an_average_has_the_bits_of_the_scaled_sum(comm, gpu, algorithm, dtype):
    assert_bits_of_the_scaled_sum(comm, gpu.put, gpu.get, 1001, dtype, algorithm=algorithm, segment_nbytes=512)
