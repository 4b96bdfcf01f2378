"""Binary blocks, LARS, half precision and Deep Gradient Compression in one loop, optionally on replicas.

python jobscripts/make_data.py rings.h5
hpcdist run -n 3 -- python jobscripts/sgd_compressed.py rings.h5 --epochs 2

With --replicas 3, start three times as many ranks with `hpcdist run --survive`. One of each three may then die.
The data is any file of `hpcdist data import`. docs/results.md explains the settings.
"""

import argparse

import h5py
import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist.checkpoint import Store

BATCH = 2048
RECIPE = {
    "algorithm": "binary_blocks",
    "optimizer": "lars",
    "learning_rate": 2.0,
    "momentum": 0.7,
    "schedule": "cosine",
    "warmup": 20,
    "precision": "float16",
    "codec": "dgc:0.016",
}


def load(path):
    """Return the training and the test samples, standardized."""
    with h5py.File(path, "r") as file:
        x, y, test_x, test_y = (file[name][()] for name in ("train/x", "train/y", "test/x", "test/y"))
    x, test_x = (part.reshape(len(part), -1).astype(np.float32) for part in (x, test_x))
    mean, deviation = x.mean(0), x.std()
    for part in (x, test_x):  # in place, to save memory
        part -= mean
        part /= deviation
    return x, y, test_x, test_y


def initial_weights(x, y, seed=0):
    """Return a perceptron with 128 hidden units."""
    rng = np.random.default_rng(seed)
    weights = []
    for rows, columns in [(x.shape[1], 128), (128, int(y.max()) + 1)]:
        weights += [rng.normal(0, (2 / rows) ** 0.5, (rows, columns)).astype("f"), np.zeros(columns, "f")]
    return weights


def forward(weights, x):
    """Return the hidden activations and the logits. A CPU has no fast float16, so this computes in float32."""
    w1, b1, w2, b2 = (array.astype("f", copy=False) for array in weights)
    hidden = np.maximum(x @ w1 + b1, 0)
    return hidden, hidden @ w2 + b2


def step(optimizer, x, y):
    """Train on this rank's samples of one batch."""
    hidden, logits = forward(optimizer.weights, x)
    delta = np.exp(logits - logits.max(1, keepdims=True))
    delta /= delta.sum(1, keepdims=True)
    delta[np.arange(len(y)), y] -= 1
    delta *= optimizer.loss_scale / max(1, len(y))
    inner = delta @ optimizer.weights[2].T * (hidden > 0)
    optimizer.step([x.T @ inner, inner.sum(0), hidden.T @ delta, delta.sum(0)])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", help="HDF5 file with train/x, train/y, test/x and test/y")
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--replicas", type=int, choices=(3, 5))
    parser.add_argument("--checkpoints", default="checkpoints-compressed")
    args = parser.parse_args()

    x, y, test_x, test_y = load(args.data)
    weights = initial_weights(x, y)
    world = hpcdist.Replicated(MPI.COMM_WORLD, args.replicas) if args.replicas else MPI.COMM_WORLD
    sampler = hpcdist.DistributedSampler(world, len(x), BATCH, epochs=args.epochs)
    with hpcdist.DistributedOptimizer(world, weights, sampler=sampler, **RECIPE) as optimizer:
        for indices in sampler:
            step(optimizer, x[indices], y[indices])
        state = optimizer.state_dict()
    comm = world.survivors() if args.replicas else world
    if comm.rank == 0:
        print(f"test accuracy {100 * (forward(weights, test_x)[1].argmax(1) == test_y).mean():.2f} %")
    with Store(comm, args.checkpoints) as store:
        store.save(optimizer.steps, state, {})
