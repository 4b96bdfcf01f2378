"""NumPy 1 rounds a float32 scalar to the dtype of a float16 array. `make test-site-stack` runs these tests on it."""

import numpy as np
import pytest

import hpcdist
from hpcdist.kernels.reduce import average

pytestmark = pytest.mark.mpi


def test_an_average_keeps_a_divisor_that_float16_lacks():
    total = np.array([2048], np.float16)
    average(total, 2049)
    assert total[0] == np.float16(2048 / 2049) != 1


def test_a_codec_gets_small_gradients_unscaled_in_float32(comm):
    weights = {"w": np.zeros(256, np.float32)}
    settings = {"precision": "float16", "loss_scale": 2.0**15, "codec": "blockwise8", "schedule": "constant"}
    with hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0, **settings) as optimizer:
        optimizer.step({"w": np.full(256, 2.0**-12, np.float16)})
    np.testing.assert_allclose(weights["w"], -(2.0**-27), rtol=0.02)
