"""Steps with several partners on device arrays."""

import gpus
import numpy as np
import pytest
from support.radix_cases import DTYPES_AND_OPS, called, planned, values_of

from hpcdist.collectives.choose import radix

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.extra_ranks(7)]


@pytest.mark.gpu_sample
@pytest.mark.parametrize("path", ["staged", "peer"])
def test_recursive_multiplying_has_the_bits_of_recursive_doubling(comm, path):
    for dtype, op in DTYPES_AND_OPS[:3]:
        values = gpus.cupy.asarray(values_of(comm.rank, 1001, dtype))
        expected = planned(comm, values, op, radix.DOUBLING, path=path)
        assert np.array_equal(planned(comm, values, op, radix.WHOLE_ARRAYS, path=path, segment_nbytes=1024), expected)
        assert np.array_equal(called(comm, values, op, radix.WHOLE_ARRAYS), expected)


@pytest.mark.parametrize("path", ["staged", "peer"])
@pytest.mark.parametrize("algorithm", radix.CANDIDATES)
def test_devices_give_the_bits_of_the_host(comm, algorithm, path):
    values = values_of(comm.rank, 5003, "float32")
    on_device = planned(comm, gpus.cupy.asarray(values), "avg", algorithm, path=path)
    assert np.array_equal(on_device, planned(comm, values, "avg", algorithm))
