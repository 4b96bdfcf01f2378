"""Training with codecs while parameters are frozen, seldom used, or used by only some ranks, on any device.

Each layer descends on its own quadratic. The gradients of the head, which is always used, are 100 times smaller than
the others, so the residual of an unused layer displaces them easily.
"""

import copy

import numpy as np

from hpcdist import DistributedOptimizer
from hpcdist.device.transfers import on_host
from hpcdist.sgd.reduction.methods import METHODS

CODECS = [{"dgc": "dgc:0.01"}.get(method, method) for method in METHODS]
SHAPES = {"first": (41, 30), "head": (13, 7), "bias": (7,), "last": (30, 50)}  # so that blocks span layers
OTHERS = ("first", "bias", "last")
RATE = 0.02
BEST = {name: np.random.default_rng(len(name)).normal(size=shape).astype("f") for name, shape in SHAPES.items()}
BEST["head"] *= 0.01


def frozen(start, stop=np.inf):
    """Return a pattern: a function of the layer, the step and the rank, which says whether the rank uses the layer."""
    return lambda name, step, rank: name == "head" or not start <= step < stop


def generated(seed, ranks, steps):
    """Return a pattern in which each layer but the head changes between being frozen, seldom used and always used."""
    random = np.random.default_rng(seed)
    used = {"head": np.ones((steps, ranks), bool)}
    for name in OTHERS:
        periods = [random.random((steps // 6, ranks)) < chance for chance in random.permutation([0, 0, 0.1, 0.5, 1, 1])]
        used[name] = np.concatenate(periods)
    used["bias"][:, random.integers(ranks)] &= ranks == 1  # one rank never uses it
    return lambda name, step, rank: used[name][step, rank]


def start(comm, put, codec, optimizer="sgd", **settings):
    weights = {name: put(np.zeros(shape, "f")) for name, shape in SHAPES.items()}
    return DistributedOptimizer(comm, weights, optimizer, RATE, codec=codec, **settings)


def weights_of(optimizer):
    return {name: on_host(values).astype("f") for name, values in optimizer.weights.items()}


def train(comm, put, optimizer, pattern, stop):
    """Train up to step `stop`, and return the sum of this rank's gradients. Only some ranks call `ready`."""
    sums = dict.fromkeys(SHAPES, 0.0)
    for step in range(optimizer.steps, stop):
        gradients = dict.fromkeys(SHAPES)
        for name, values in weights_of(optimizer).items():
            if pattern(name, step, comm.rank):
                sums[name] += values - BEST[name]
                gradients[name] = put((values - BEST[name]) * np.float32(optimizer.loss_scale))
        if (step + comm.rank) % 2:
            optimizer.ready("last", gradients.pop("last"))
        optimizer.step(gradients)
    return sums


def error_left(weights, name):
    return np.linalg.norm(weights[name] - BEST[name]) / np.linalg.norm(BEST[name])


def assert_head_has_learned(weights, codec):
    assert error_left(weights, "head") < (0.5 if codec == "signsgd" else 0.1)  # signs correct large errors slowly


def assert_learns_while_frozen_and_afterwards(comm, put, codec):
    with start(comm, put, codec) as optimizer:
        train(comm, put, optimizer, frozen(10, 210), 10)
        before = weights_of(optimizer)
        train(comm, put, optimizer, frozen(10, 210), 210)
        after = weights_of(optimizer)
        assert_head_has_learned(after, codec)
        assert all(np.array_equal(before[name], after[name]) for name in OTHERS)
        train(comm, put, optimizer, frozen(10, 210), 360)
        assert all(error_left(weights_of(optimizer), name) < 0.5 for name in OTHERS)


def assert_loses_no_gradient(comm, put, codec, seed):
    """Check that the applied gradients and the stored residual add up to the gradients that the ranks have given."""
    with start(comm, put, codec, bucket_bytes=[0, 50][seed % 2]) as optimizer:
        sums = train(comm, put, optimizer, generated(seed, comm.size, 60), 60)
        applied = np.concatenate([-values.ravel() / RATE for values in weights_of(optimizer).values()])
        residual = on_host(optimizer.state_dict().get("codec/lost", np.zeros_like(applied)))
    given = np.concatenate([comm.allreduce(sums[name] + np.zeros(shape)).ravel() for name, shape in SHAPES.items()])
    owed = given / comm.size - applied
    if codec == "onebit":  # its residual has the order of the columns
        owed, residual = np.sort(owed), np.sort(residual)
    np.testing.assert_allclose(residual, owed, atol=1e-3)


def assert_resumes_bit_for_bit(comm, put, codec, seed):
    pattern = generated(seed, comm.size, 36)
    precision = ["float32", "float16"][seed // 2 % 2]
    settings = {"optimizer": "momentum", "momentum": 0.5, "bucket_bytes": [0, 50][seed % 2], "precision": precision}
    with start(comm, put, codec, **settings) as whole, start(comm, put, codec, **settings) as resumed:
        train(comm, put, resumed, frozen(1), 3)  # this leaves nothing behind
        for stop in range(4, 37, 4):
            resumed.load_state_dict(copy.deepcopy(whole.state_dict()))
            for optimizer in (whole, resumed):
                train(comm, put, optimizer, pattern, stop)
            bits = [[values.tobytes() for values in weights_of(each).values()] for each in (whole, resumed)]
            assert bits[0] == bits[1] == comm.bcast(bits[0])
