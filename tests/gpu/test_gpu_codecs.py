"""Compressed all-reduces on device memory, compared with the same plans on host memory."""

import cuda_emulation
import gpus
import numpy as np
import pytest
from mpi4py import MPI
from support.half_codec_cases import assert_gradients_of_the_types_range_survive, assert_is_the_plain_sum_of_the_casts

import hpcdist
from hpcdist.codecs import codec_of

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
SAMPLE = ("blockwise8", "topk")
DETERMINISTIC = [*SAMPLE, "levels", "multihop", "onebit", "votes"]


@pytest.mark.parametrize("algorithm", ["ring", "halving_doubling", "binary_blocks", "tree"])
@pytest.mark.parametrize(
    "codec", [pytest.param(name, marks=[pytest.mark.gpu_sample] * (name in SAMPLE)) for name in DETERMINISTIC]
)
def test_results_and_residuals_match_the_host_bitwise(comm, memory, codec, algorithm):
    random, here, there = np.random.default_rng(comm.rank), np.zeros(3001, np.float32), memory.zeros(3001, "float32")
    plans = [hpcdist.plan(comm, each, algorithm=algorithm, codec=codec) for each in (here, there)]
    for run in range(3):
        here[...] = 5 * random.normal(size=here.size)
        gpus.slow(gpus.GPU.current(), 0.002)
        memory.fill(there, here)
        for plan in plans:
            plan.start("thread" if run == 2 else "calls")
            plan.wait()
        np.testing.assert_array_equal(gpus.peek(there), here)
        np.testing.assert_array_equal(gpus.peek(plans[1].coded.kept), plans[0].coded.kept)
    assert plans[0].payload == plans[1].payload


@pytest.mark.parametrize("codec", ["qsgd", "terngrad"])
def test_stochastic_rounding_is_unbiased_and_equal_on_all_ranks(comm, memory, codec):
    values, there = np.linspace(-1, 1, 400, dtype=np.float32), memory.zeros(400, "float32")
    plan, results = hpcdist.plan(comm, there, algorithm="ring", codec=codec), []
    for _ in range(200):
        memory.fill(there, values)
        plan()
        results.append(there.get())
    np.testing.assert_array_equal(results, comm.bcast(results))
    np.testing.assert_allclose(np.mean(results, axis=0) / comm.size, values, atol=0.17)


def test_top_k_keeps_the_largest_values_among_many_ties():
    values = np.ones(9000, np.float32)
    values[-3:] = 2, -3, np.nan
    codec, decoded = codec_of("topk:0.01"), gpus.put(values)
    message = gpus.GPU.empty(codec.nbytes(values.size), np.uint8)
    codec.encode(decoded, message)
    codec.decode(message, decoded)
    np.testing.assert_array_equal(decoded.get()[-3:], values[-3:])
    assert np.count_nonzero(decoded.get()) == 90


@pytest.mark.gpu_sample
@pytest.mark.parametrize(("codec", "algorithm"), [("float16", "auto"), ("bfloat16", "binary_blocks")])
def test_a_16_bit_codec(comm, memory, codec, algorithm):
    assert_is_the_plain_sum_of_the_casts(comm, gpus.put, codec, algorithm)
    assert_gradients_of_the_types_range_survive(comm, gpus.put, codec, algorithm)


@cuda_emulation.only
@pytest.mark.parametrize(
    "codec", [pytest.param("dgc:1", marks=pytest.mark.gpu_sample), "signsgd", "powersgd", "float16", "levels"]
)
def test_a_step_has_the_hosts_result_and_its_work_does_not_grow_with_the_layers(comm, codec):
    def train(put, layers):
        shapes = [(70, 61) if number % 2 else (17,) for number in range(layers)]
        rng = np.random.default_rng(comm.rank)
        weights, gradients = ([put(rng.normal(size=shape).astype("f")) for shape in shapes] for _ in range(2))
        with hpcdist.DistributedOptimizer(comm, weights, "lars", 1.0, codec=codec, algorithm="ring") as optimizer:
            for number, gradient in enumerate(gradients):
                optimizer.ready(number, gradient)
            optimizer.step()
            with cuda_emulation.counting() as counted:
                optimizer.step(gradients)
        return weights, counted["launches"] + counted["copies"]

    weights, work = train(gpus.put, 4)
    for found, expected in zip(weights, train(np.array, 4)[0], strict=True):
        np.testing.assert_allclose(found.get(), expected, atol=1e-4)
    assert train(gpus.put, 24)[1] <= work + 4


@pytest.mark.gpu_sample
@pytest.mark.parametrize("algorithm", ["ring", "halving_doubling", "binary_blocks"])
def test_one_bit_sgd_has_the_hosts_result(comm, algorithm):
    def train(put):
        shapes = (70, 61), (61,), (3, 3, 2, 9), (700,)
        rng = np.random.default_rng(comm.rank)
        weights = [put(np.zeros(shape, "f")) for shape in shapes]
        with hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0, codec="onebit", algorithm=algorithm) as optimizer:
            for _ in range(4):
                optimizer.step([put(rng.normal(size=shape).astype("f")) for shape in shapes])
        return weights

    for found, expected in zip(train(gpus.put), train(np.array), strict=True):
        np.testing.assert_array_equal(found.get(), expected)


@pytest.mark.mpi(min_size=2)
def test_an_overflow_spoils_only_its_own_run(comm):
    values = gpus.put(np.ones(512, np.float32))
    are_finite = []
    with hpcdist.plan(comm, values, codec="blockwise8") as plan:
        for run in range(3):
            values.fill(np.inf if (run, comm.rank) == (0, 1) else 1)
            plan()
            are_finite.append(np.isfinite(values.get()).all())
    assert are_finite == [False, True, True]
