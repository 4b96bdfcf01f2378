"""Codecs and presets against short references, which follow the papers and use none of hpcdist's arithmetic."""

import json
import logging

import h5py
import numpy as np
import pytest
from mpi4py import MPI
from support.train_folders import cache
from support.training import final_bits, own_code, train

from hpcdist import DistributedOptimizer
from hpcdist.train.asynchrony.samples import FederatedSamples, dirichlet_partition
from hpcdist.util import notes

__all__ = ["cache"]  # fixtures

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.extra_ranks(4, 7)]

COMM = MPI.COMM_WORLD
SIZE = COMM.size
STEPS = 12


def gradients(shapes, step, rank):
    rng = np.random.default_rng([step, rank])
    return [rng.normal(size=shape).astype("f") for shape in shapes]


def updates(shapes, codec, **settings):
    """Yield the mean gradient that each step applies."""
    weights = [np.zeros(shape, "f") for shape in shapes]
    with DistributedOptimizer(COMM, weights, "sgd", 1.0, codec=codec, **settings) as optimizer:
        for step in range(STEPS):
            optimizer.step(gradients(shapes, step, COMM.rank))
            yield [-array for array in weights]
            for array in weights:
                array[...] = 0


def one_bit(values, columns):
    """Replace each value with the mean of those in its column that have its sign, truncated to bfloat16."""
    result = np.empty_like(values)
    for column, is_positive in set(zip(columns, values > 0, strict=True)):
        chosen = (columns == column) & ((values > 0) == is_positive)
        result[chosen] = (np.float32(values[chosen].mean(dtype=float)).view("u4") & 0xFFFF0000).view("f4")
    return result


def by_unit(weight, bias, axis):
    return np.concatenate([np.moveaxis(weight, axis, 0).ravel(), bias])


@pytest.mark.parametrize("algorithm", ["direct", "ring"])
@pytest.mark.parametrize(("shape", "axis"), [((83, 5), -1), ((5, 83), 0), ((5, 1, 83), 0)], ids=str)
def test_onebit_follows_seide(algorithm, shape, axis):
    shapes = [shape, (5,)]  # 420 values, which all tested numbers of ranks divide
    columns = np.repeat(range(6), [83] * 5 + [5])
    stripes = np.split(np.arange(420), SIZE)
    residuals = np.zeros((SIZE, 420), "f")

    def quantized(values, rank, stripe):
        values = values + residuals[rank, stripe]
        sent = one_bit(values, columns[stripe])
        residuals[rank, stripe] = values - sent
        return sent

    for step, update in enumerate(updates(shapes, "onebit", algorithm=algorithm)):
        own = [by_unit(*gradients(shapes, step, rank), axis) / np.float32(SIZE) for rank in range(SIZE)]
        expected = []
        for number, stripe in enumerate(stripes):
            if algorithm == "direct":
                others = sum(quantized(own[rank][stripe], rank, stripe) for rank in range(SIZE) if rank != number)
                total = quantized(others + own[number][stripe], number, stripe)
            else:
                total = 0
                for rank in np.roll(range(SIZE), -number):
                    total = quantized(total + own[rank][stripe], rank, stripe)
            expected.append(total)
        np.testing.assert_allclose(by_unit(*update, axis), np.concatenate(expected), atol=1e-5)


@pytest.mark.parametrize("algorithm", ["ring", "halving_doubling", "binary_blocks"])
def test_onebit_sends_about_one_bit_and_loses_nothing(algorithm):
    shapes = [(784, 32), (32,), (32, 10), (10,)]
    weights = [np.zeros(shape, "f") for shape in shapes]
    with DistributedOptimizer(COMM, weights, "sgd", 1.0, algorithm=algorithm) as optimizer:
        plain_payload = COMM.allreduce(optimizer._gradients.payload)
    with DistributedOptimizer(COMM, weights, "sgd", 1.0, codec="onebit", algorithm=algorithm) as optimizer:
        for step in range(STEPS):
            optimizer.step(gradients(shapes, step, COMM.rank))
        (bucket,) = optimizer._gradients.reducer.bucket_reducers
        owed = COMM.allreduce(bucket.per_rank_state["lost"])[: weights[0].size].reshape(32, 784).T
        assert 25 * COMM.allreduce(optimizer._gradients.payload) < plain_payload
    total = COMM.allreduce(sum(gradients(shapes, step, COMM.rank)[0] for step in range(STEPS))) / SIZE
    np.testing.assert_allclose(owed - weights[0], total, atol=1e-4)
    assert np.array_equal(weights[0], COMM.bcast(weights[0]))


@pytest.mark.parametrize(("shape", "axis"), [((24, 8, 3, 3), 0), ((3, 3, 8, 24), -1), ((24, 40, 1, 1), 0)], ids=str)
def test_powersgd_follows_vogels(shape, axis):
    shapes = [shape, (24,)]
    as_matrix = (24, -1) if axis == 0 else (-1, 24)
    residual = 0
    right = np.random.default_rng(0).normal(size=(np.empty(shape).reshape(as_matrix).shape[1], 2))
    for step, (weight, bias) in enumerate(updates(shapes, "powersgd")):
        mean, mean_bias = (COMM.allreduce(own) / SIZE for own in gradients(shapes, step, COMM.rank))
        matrix = mean.reshape(as_matrix) + residual
        left = np.linalg.qr(matrix @ right)[0]
        right = matrix.T @ left
        residual = matrix - left @ right.T
        np.testing.assert_allclose(weight.reshape(as_matrix), left @ right.T, atol=1e-3)
        np.testing.assert_allclose(bias, mean_bias, atol=1e-6)


def rounded(values, block, levels, rng):
    """Round at random to multiples of the largest magnitude in each block, divided by `levels`."""
    blocks = values.reshape(-1, block)
    unit = abs(blocks).max(axis=1, keepdims=True) / levels
    return (np.floor(blocks / unit + rng.random(blocks.shape)) * unit).ravel()


@pytest.mark.parametrize(("codec", "block", "levels"), [("terngrad", 80, 1), ("qsgd", 512, 7)])
def test_stochastic_codecs_have_the_mean_and_variance_of_two_roundings(codec, block, levels):
    shapes = [(SIZE * 5120,)]
    owner = np.repeat(range(SIZE), 5120)
    rng = np.random.default_rng(1)
    errors, expected_errors, means = [], [], []
    for step, (update,) in enumerate(updates(shapes, codec)):
        own = [gradients(shapes, step, rank)[0] for rank in range(SIZE)]
        total = sum(np.where(owner == rank, each, rounded(each, block, levels, rng)) for rank, each in enumerate(own))
        means.append(sum(own) / SIZE)
        errors.append(update - means[-1])
        expected_errors.append(rounded(total, block, levels, rng) / SIZE - means[-1])
    assert np.var(errors) == pytest.approx(np.var(expected_errors), rel=0.03)
    chance = 4 * np.std(errors) / np.size(errors) ** 0.5
    assert abs(np.mean(errors)) < chance
    assert abs(np.mean(errors * np.sign(means))) < chance


@pytest.mark.parametrize(("algorithm", "warns"), [("ring", True), ("direct", False), ("auto", False)])
def test_a_named_algorithm_stays_and_warns_of_its_hops(algorithm, warns, caplog):
    notes.forget()
    weights = [np.zeros(999, "f")]
    with (
        caplog.at_level(logging.WARNING),
        DistributedOptimizer(COMM, weights, "sgd", 1.0, codec="qsgd", algorithm=algorithm) as optimizer,
    ):
        assert optimizer._gradients.reducer.bucket_reducers[0].plan.algorithm == ("ring" if warns else "direct")
    assert COMM.bcast("multiplies the error of qsgd" in caplog.text) == warns


PULLED = """
import numpy as np
class Model:
    parameters = {"w": np.zeros((1, 1))}
    def loss_and_gradients(self, weights, x, y):
        error = weights["w"] - x
        return (error**2).mean() / 2, {"w": error.mean(keepdims=True)}
"""
RATE = 0.1


def train_towards(folder, targets, **settings):
    """Train one weight towards the mean of `targets`, which are also the labels. Return it, and the decision log."""
    if COMM.rank == 0:
        with h5py.File(folder / "data.h5", "w") as file:
            for split, shift in (("train", 0), ("test", 0.25)):
                file[f"{split}/x"] = targets[:, None].astype("f") + shift
                file[f"{split}/y"] = targets
    settings |= own_code(folder, PULLED)(model="Model") | {"data": str(folder / "data.h5"), "preprocess": "none"}
    train(folder / "run", policy="constant", warmup=0, learning_rate=RATE, batch=60, **settings)
    lines = [json.loads(line) for line in (folder / "run/decisions.jsonl").read_text().splitlines()]
    return np.frombuffer(final_bits(folder / "run")["parameters/w"], "f").item(), lines


@pytest.mark.parametrize("preset", ["server", "ssp", "staleness-aware"])
def test_a_server_applies_a_share_of_the_gradient_of_the_loss_with_its_decay(shared, preset):
    settings = {"preset": preset, "optimizer": "sgd", "weight_decay": 1.0}
    weight, lines = train_towards(shared, np.ones(240, int), steps=STEPS, **settings)
    versions = [0.0]
    held = dict.fromkeys(range(SIZE - 1), 0)  # each worker's version
    for merge in (line for line in lines if "merged" in line):
        if workers := [worker for worker, *_ in merge["merged"]]:
            staleness = {worker: len(versions) - 1 - held[worker] for worker in workers}
            fades = preset == "staleness-aware"
            shares = {w: 1 / max(SIZE - 1, len(workers) * staleness[w] if fades else 0) for w in workers}
            gradient = sum(share * (versions[held[worker]] - 1) for worker, share in shares.items())
            decay = versions[-1] * sum(shares.values())
            versions.append(versions[-1] - RATE * (gradient + decay))
        held |= {worker: len(versions) - 1 for worker, _ in merge["answered"]}
    assert len(versions) > STEPS
    assert weight == pytest.approx(versions[-1], abs=1e-5)


def test_fedavg_follows_mcmahan(shared):
    targets = np.arange(3000) % 4
    settings = {"preset": "fedavg", "rules": "round=6", "weight_decay": 0.0, "steps": 5 * STEPS, "seed": 5}
    weight, lines = train_towards(shared, targets, **settings)
    owned = dirichlet_partition(targets, 16, 0.3, 5)
    samples = FederatedSamples(owned, 60, 6, 5, 5)
    rounds = max(line.get("version", 0) for line in lines)
    expected = 0.0
    for first in range(0, 5 * rounds, 5):
        results, sizes = [], []
        for worker in range(6):
            local, velocity = expected, 0.0
            for batch in filter(len, (samples.of(worker, step) for step in range(first, first + 5))):
                velocity = 0.9 * velocity + local - targets[batch].mean()
                local -= RATE * velocity
            results.append(local)
            sizes += [len(client) for client in owned if samples.of(worker, first)[0] in client]
        expected = np.average(results, weights=sizes)
    assert rounds >= STEPS
    assert weight == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("codec", ["onebit", "powersgd", "topk:0.2", "dgc:0.2", "levels"])
def test_error_feedback_loses_nothing_of_a_parameter_that_is_seldom_used(codec):
    shapes = [(30, 10), (10,)]
    weights = [np.zeros(shape, "f") for shape in shapes]
    own = gradients(shapes, 0, COMM.rank)
    with DistributedOptimizer(COMM, weights, "sgd", 1.0, codec=codec) as optimizer:
        for step in range(200):
            before = weights[0].copy()
            optimizer.step([None, own[1]] if step % 4 else own)
            assert np.array_equal(weights[0], before) == bool(step % 4)
    total = -50 * np.mean(COMM.allgather(own[0]), axis=0)
    assert np.vdot(weights[0], total) / np.vdot(total, total) == pytest.approx(1, abs=0.1)
