"""Checks of the 16-bit codecs that hold for arrays on the host and on a GPU."""

import ml_dtypes
import numpy as np

import hpcdist
from hpcdist.device.transfers import on_host
from hpcdist.kernels.reduce import HOST_DTYPES


def assert_is_the_plain_sum_of_the_casts(comm, put, codec, algorithm):
    dtype, scale = HOST_DTYPES[codec], 1 << (comm.size - 1).bit_length()
    for count in (0, 1, 70_001):
        values = np.random.default_rng(comm.rank).normal(size=count).astype("f")
        values[:1] = 65504  # the sum does not fit float16
        halves, buffer, out = put((values / scale).astype(dtype)), put(values), put(0 * values)
        with hpcdist.plan(comm, halves, algorithm=algorithm) as plain:
            plain()
        expected = on_host(halves).astype("f") * scale
        assert np.isfinite(expected).all()
        with hpcdist.plan(comm, buffer, out, algorithm=algorithm, codec=codec) as plan:
            plan.start("thread")
            plan.wait()
            assert (plan.executor, plan.payload) == (plain.executor, plain.payload)
        with hpcdist.plan(comm, buffer, algorithm=algorithm, codec=codec) as plan:
            plan()
        assert on_host(out).tobytes() == on_host(buffer).tobytes() == expected.tobytes()


def assert_gradients_of_the_types_range_survive(comm, put, codec, algorithm):
    gradient = np.array([ml_dtypes.finfo(HOST_DTYPES[codec]).max, 1, -1e-4, 0], "f")
    weights = [put(0 * gradient)]
    with hpcdist.DistributedOptimizer(comm, weights, "sgd", 0.5, codec=codec, algorithm=algorithm) as optimizer:
        optimizer.step([put(gradient * (0.99 if codec == "bfloat16" else 1))])  # float32 itself must hold the mean
    np.testing.assert_allclose(on_host(weights[0]), -0.5 * gradient, rtol=0.03)
